{{- if .Values.csi.enabled }}
{{- $csi := .Values.csi }}
{{- $run := include "arustio.csi.runDir" . }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "arustio.objectMeta" (list . "csi-mounter" "csi-mounter") | nindent 2 }}
automountServiceAccountToken: false
---
# Runs the processes that serve a node's volumes.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "arustio.objectMeta" (list . "csi-mounter" "csi-mounter") | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "arustio.selectorLabels" (list . "csi-mounter") | nindent 6 }}
  # The node driver deletes an outdated pod once its node has no volumes.
  updateStrategy: {type: OnDelete}
  revisionHistoryLimit: 1
  template:
    metadata:
      labels:
        {{- include "arustio.podLabels" (list . "csi-mounter") | nindent 8 }}
    spec:
      serviceAccountName: {{ include "arustio.fullname" . }}-csi-mounter
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- include "arustio.imagePullSecrets" . | nindent 6 }}
      # Kubelet never evicts a critical pod, and stops it last when the node shuts down.
      priorityClassName: {{ quote $csi.node.priorityClassName }}
      nodeSelector: {{ toJson $csi.node.nodeSelector }}
      tolerations: {{ toJson $csi.node.tolerations }}
      # A year. A deleted mounter exits when its last volume is unmounted.
      terminationGracePeriodSeconds: 31536000
      containers:
        - name: mounter
          image: {{ include "arustio.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          # Only the first process is root. It runs each volume as another user, without capabilities.
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            seccompProfile: {type: RuntimeDefault}
            capabilities: {drop: [ALL], add: [CHOWN, KILL, SETGID, SETUID]}
          command:
            - arustio-csi
            - mounter
            - --socket={{ $run }}/mounter.sock
            - --state-dir={{ $run }}/volumes
            - --cache-dir=/cache
          {{- with include "arustio.storeEnv" (list . "csi-mounter") | trim }}
          env:
            {{- . | nindent 12 }}
          {{- end }}
          # Each volume has its own limit. On cgroup v2, exceeding one here would kill all of them.
          resources:
            requests: {{ toJson $csi.mounter.requests }}
          volumeMounts:
            - {name: run, mountPath: {{ $run }}}
            - {name: cache, mountPath: /cache}
            {{- if .Values.block.sameHostReads }}
            - {name: sockets, mountPath: /run/arustio-block, readOnly: true}
            {{- end }}
      volumes:
        - name: run
          hostPath: {path: {{ $run }}, type: DirectoryOrCreate}
        - name: cache
          emptyDir: {}
        {{- if .Values.block.sameHostReads }}
        - name: sockets
          hostPath: {path: {{ include "arustio.socketHostPath" . }}, type: DirectoryOrCreate}
        {{- end }}
{{- end }}
