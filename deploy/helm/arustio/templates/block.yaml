{{- $name := include "arustio.fullname" . }}
{{- $values := .Values.block }}
{{- $isStatefulSet := eq $values.kind "StatefulSet" }}
{{- $hasSocket := and $values.sameHostReads .Values.csi.enabled }}
{{- $directories := list }}
{{- $mounts := list (dict "name" (first $values.disks).name "mountPath" "/var/lib/arustio" "subPath" "state") }}
{{- $diskNames := list }}
{{- range $values.disks }}
{{- if has .name (concat $diskNames (list "tmp" "sockets")) }}
{{- fail (printf "block.disks: the name %s is reserved or used twice; choose another" .name) }}
{{- end }}
{{- if and $isStatefulSet (or .hostPath (not .size)) }}
{{- fail (printf "block.disks: in a StatefulSet, the disk %s needs a size and no hostPath" .name) }}
{{- end }}
{{- if and (not $isStatefulSet) (or .size (not .hostPath)) }}
{{- fail (printf "block.disks: in a DaemonSet, the disk %s needs a hostPath and no size" .name) }}
{{- end }}
{{- $diskNames = append $diskNames .name }}
{{- $path := print "/var/cache/arustio/" .name }}
{{- $directories = append $directories (printf "{path = %q, capacity = %q}" $path .capacity) }}
{{- $mounts = append $mounts (dict "name" .name "mountPath" $path "subPath" "cache") }}
{{- end }}
{{- $hostMounts := ternary (list) $mounts $isStatefulSet }}
{{- $settings := dict
  "server.role" "block"
  "server.listen" "[::]:7411"
  "server.advertise" "$(POD_IP)"
  "server.data_dir" "/var/lib/arustio/data"
  "http.listen" "[::]:7413"
  "audit.stdout" true
  "block.memory.capacity" $values.memoryCache
  "block.disk.directories" (printf "[%s]" (join ", " $directories)) }}
{{- if $hasSocket }}
{{- $mount := dict "name" "sockets" "mountPath" "/run/arustio-block" }}
{{- $mounts = append $mounts $mount }}
{{- $hostMounts = append $hostMounts $mount }}
{{- /* Volumes are served by other users, so that they cannot reopen a shared block for writing. */}}
{{- $_ := set $settings "frames.pass" "anyone" }}
{{- $_ := set $settings "frames.socket" "/run/arustio-block/$(POD_NAME).sock" }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "arustio.objectMeta" (list . "block" "block") | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: apps/v1
kind: {{ $values.kind }}
metadata:
  {{- include "arustio.objectMeta" (list . "block" "block") | nindent 2 }}
spec:
  {{- if $isStatefulSet }}
  serviceName: {{ $name }}-block
  replicas: {{ $values.replicas }}
  podManagementPolicy: Parallel
  {{- end }}
  minReadySeconds: {{ $values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "arustio.selectorLabels" (list . "block") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "arustio.podLabels" (list . "block") | nindent 8 }}
      {{- with $values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "arustio.podFields" (list . $values) | nindent 6 }}
      {{- if $isStatefulSet }}
      {{- include "arustio.antiAffinity" (list . "block") | nindent 6 }}
      {{- end }}
      serviceAccountName: {{ $name }}-block
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      {{- if $hostMounts }}
      initContainers:
        # kubelet creates hostPath directories for root, and does not apply fsGroup to them.
        - name: chown
          image: {{ include "arustio.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          terminationMessagePolicy: FallbackToLogsOnError
          command: [arustio-csi, chart, chown, --owner=10001{{ range $hostMounts }}, {{ .mountPath }}{{ end }}]
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [CHOWN]}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 128Mi}
          volumeMounts:
            {{- toYaml $hostMounts | nindent 12 }}
      {{- end }}
      containers:
        - name: server
          {{- include "arustio.container" . | nindent 10 }}
          command: [arustio-server]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: POD_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            {{- include "arustio.joinEnv" (list . "block") | nindent 12 }}
            {{- include "arustio.storeEnv" (list . "block") | trim | nindent 12 }}
            {{- include "arustio.settingsEnv" (mergeOverwrite $settings $values.settings) | trim | nindent 12 }}
          ports:
            - {name: frames, containerPort: 7412}
            - {name: http, containerPort: 7413}
          {{- include "arustio.probes" . | nindent 10 }}
          resources: {{ toJson $values.resources }}
          volumeMounts:
            {{- toYaml $mounts | nindent 12 }}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
        {{- if $hasSocket }}
        - name: sockets
          hostPath: {path: {{ include "arustio.socketHostPath" . }}, type: DirectoryOrCreate}
        {{- end }}
        {{- range $values.disks }}
        {{- if .hostPath }}
        - name: {{ .name }}
          hostPath: {path: {{ quote .hostPath }}, type: DirectoryOrCreate}
        {{- end }}
        {{- end }}
  {{- if $isStatefulSet }}
  volumeClaimTemplates:
    {{- range $values.disks }}
    {{- include "arustio.claimTemplate" (list .name .) | nindent 4 }}
    {{- end }}
  {{- end }}
