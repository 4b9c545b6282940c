{{- /* The input of `arustio-csi chart apply`, with the grants that the release's own pods need. */}}
{{- define "arustio.declaredMounts" -}}
{{- $declared := dict }}
{{- $storageClasses := and .Values.csi.enabled .Values.csi.storageClasses | default list }}
{{- range $index, $mount := .Values.mounts }}
{{- if hasKey $declared .path }}
{{- fail (printf "mounts: the path %s is listed twice" .path) }}
{{- end }}
{{- $grants := dict }}
{{- range .grants }}
{{- $grantee := .user }}
{{- with .group }}{{ $grantee = print "group:" . }}{{ end }}
{{- with .serviceAccount }}{{ $grantee = print "oidc:system:serviceaccount:" (replace "/" ":" .) }}{{ end }}
{{- if hasKey $grants $grantee }}
{{- fail (printf "mounts: %s has two grants for %s" $mount.path $grantee) }}
{{- end }}
{{- $_ := set $grants $grantee .access }}
{{- end }}
{{- $prefix := print (trimSuffix "/" .path) "/" }}
{{- range $.Values.warmups }}
{{- range .paths }}
{{- $loaded := print (trimSuffix "/" .) "/" }}
{{- if or (hasPrefix $prefix $loaded) (hasPrefix $loaded $prefix) }}
{{- $_ := set $grants (include "arustio.user" (list $ "warmup")) "read" }}
{{- end }}
{{- end }}
{{- end }}
{{- range $storageClasses }}
{{- if eq .mount $mount.path }}
{{- $_ := set $grants (include "arustio.user" (list $ "csi-controller")) "write" }}
{{- end }}
{{- end }}
{{- $options := dict }}
{{- range $key, $value := .options }}
{{- $_ := set $options $key (toString $value) }}
{{- end }}
{{- $entry := dict "uri" .uri "read_only" (.readOnly | default false) "options" $options "grants" $grants }}
{{- if .credentialsSecret }}
{{- $_ := set $entry "credentials" (dict "name" .credentialsSecret "dir" (printf "/var/run/secrets/stores/%d" $index)) }}
{{- end }}
{{- $_ := set $declared .path $entry }}
{{- end }}
{{- toJson $declared }}
{{- end -}}

{{- /*
Every change of the mounts, including a revert or the removal of the last one, changes this pod
template. The new pod becomes ready once it has applied them.
*/}}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "arustio.objectMeta" (list . "apply" "apply") | nindent 2 }}
spec:
  replicas: 1
  # A pod with earlier values must not run next to its successor.
  strategy: {type: Recreate}
  revisionHistoryLimit: 0
  selector:
    matchLabels:
      {{- include "arustio.selectorLabels" (list . "apply") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "arustio.podLabels" (list . "apply") | nindent 8 }}
      annotations:
        # Kubelet could give a new pod the previous version of a ConfigMap.
        arustio.io/mounts: {{ include "arustio.declaredMounts" . | quote }}
        # Each `helm upgrade` reads the Secrets again.
        arustio.io/revision: {{ quote .Release.Revision }}
        kubectl.kubernetes.io/default-container: apply
        cluster-autoscaler.kubernetes.io/safe-to-evict: "true"
    spec:
      {{- include "arustio.jobPodFields" (list . "admin") | nindent 6 }}
      initContainers:
        - name: apply
          {{- include "arustio.jobContainer" (list . "apply") | nindent 10 }}
          command:
            - arustio-csi
            - chart
            - apply
            - --marker={{ include "arustio.user" (list . "admin") }}
            - /etc/arustio/mounts.json
          volumeMounts:
            - {name: token, mountPath: /var/run/secrets/arustio, readOnly: true}
            {{- include "arustio.identityMount" (list . "apply") | nindent 12 }}
            - {name: mounts, mountPath: /etc/arustio, readOnly: true}
            {{- range $index, $mount := .Values.mounts }}
            {{- if .credentialsSecret }}
            - {name: store-{{ $index }}, mountPath: /var/run/secrets/stores/{{ $index }}, readOnly: true}
            {{- end }}
            {{- end }}
      containers:
        - name: idle
          {{- include "arustio.container" . | nindent 10 }}
          command: [arustio-csi, chart, idle]
          resources:
            requests: {cpu: 1m, memory: 16Mi}
            limits: {memory: 128Mi}
      volumes:
        {{- include "arustio.tokenVolume" . | nindent 8 }}
        {{- include "arustio.identityVolume" (list . "apply") | nindent 8 }}
        - name: mounts
          downwardAPI:
            items:
              - path: mounts.json
                fieldRef: {apiVersion: v1, fieldPath: "metadata.annotations['arustio.io/mounts']"}
        {{- range $index, $mount := .Values.mounts }}
        {{- with .credentialsSecret }}
        # A missing Secret must not delay the revocations.
        - name: store-{{ $index }}
          secret: {secretName: {{ quote . }}, optional: true, defaultMode: 288} # 0440
        {{- end }}
        {{- end }}
