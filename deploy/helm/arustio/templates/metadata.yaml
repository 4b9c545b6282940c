{{- $name := include "arustio.fullname" . }}
{{- $values := .Values.metadata }}
{{- $settings := dict
  "server.role" "metadata"
  "server.listen" "[::]:7411"
  "server.data_dir" "/var/lib/arustio/data"
  "server.shutdown_grace" "20s"
  "http.listen" "[::]:7413"
  "audit.stdout" true
  "console.enabled" .Values.console.enabled }}
{{- $consoleSecret := and .Values.console.enabled .Values.console.tlsSecret }}
{{- if .Values.console.enabled }}
{{- $_ := merge $settings (include "arustio.endpointSettings" (list . "console") | fromYaml) }}
{{- end }}
{{- if .Values.s3.enabled }}
{{- $url := printf "https://%s:7414" (include "arustio.host" (list . "s3")) }}
{{- $_ := set $settings "s3.public_url" (.Values.s3.publicUrl | default $url) }}
{{- end }}
{{- with .Values.identity.allowedStores }}
{{- $_ := set $settings "identity.allowed_stores" . }}
{{- end }}
{{- with .Values.backup }}
{{- if .location }}
{{- $_ := set $settings "backup.location" .location }}
{{- $_ := set $settings "backup.interval" .interval }}
{{- range $key, $value := .options }}
{{- $_ := set $settings (print "backup.options." $key) $value }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "arustio.objectMeta" (list . "metadata" "metadata") | nindent 2 }}
spec:
  serviceName: {{ $name }}-metadata
  replicas: {{ $values.replicas }}
  # No server is ready without a leader, so they must start together. Upgrades are still sequential.
  podManagementPolicy: Parallel
  minReadySeconds: {{ $values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "arustio.selectorLabels" (list . "metadata") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "arustio.podLabels" (list . "metadata") | nindent 8 }}
      annotations:
        {{- merge (dict "kubectl.kubernetes.io/default-container" "server") $values.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "arustio.podFields" (list . $values) | nindent 6 }}
      {{- include "arustio.antiAffinity" (list . "metadata") | nindent 6 }}
      serviceAccountName: {{ $name }}-metadata
      terminationGracePeriodSeconds: 60
      initContainers:
        - name: init
          {{- include "arustio.container" . | nindent 10 }}
          command:
            - arustio-csi
            - chart
            - init
            - --namespace={{ .Release.Namespace }}
            - --name={{ $name }}
            - --key-file=/var/lib/arustio/data/cluster.key
            - --ordinal=$(ORDINAL)
            - --members=$(MEMBERS)
            - --output=/tmp/server.toml
            {{- with .Values.serviceAccountTokens.jwksUrl }}
            - {{ print "--jwks-url=" . | quote }}
            {{- end }}
          env:
            - name: ORDINAL
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
            - name: MEMBERS
              valueFrom:
                configMapKeyRef: {name: {{ $name }}-members, key: members}
          resources: &small
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 128Mi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/arustio}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: server
          {{- include "arustio.container" . | nindent 10 }}
          command: [arustio-server, --config=/tmp/server.toml]
          env:
            - {name: HOME, value: /tmp}
            {{- include "arustio.storeEnv" (list . "metadata") | trim | nindent 12 }}
            {{- include "arustio.settingsEnv" (mergeOverwrite $settings $values.settings) | trim | nindent 12 }}
          {{- with and .Values.backup.location .Values.backup.credentialsSecret }}
          envFrom:
            - {prefix: ARUSTIO_BACKUP__OPTIONS__, secretRef: {name: {{ quote . }}}}
          {{- end }}
          ports:
            - {name: grpc, containerPort: 7411}
            - {name: http, containerPort: 7413}
          {{- include "arustio.probes" . | nindent 10 }}
          resources: {{ toJson $values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/arustio}
            - {name: tmp, mountPath: /tmp}
            {{- include "arustio.identityMount" (list . "metadata") | nindent 12 }}
            {{- if $consoleSecret }}
            - {name: console-tls, mountPath: /var/run/secrets/console, readOnly: true}
            {{- end }}
        - name: agent
          {{- include "arustio.container" . | nindent 10 }}
          command:
            - arustio-csi
            - chart
            - agent
            - --namespace={{ .Release.Namespace }}
            - --name={{ $name }}
            - --key-file=/var/lib/arustio/data/cluster.key
            - --admin={{ include "arustio.user" (list . "admin") }}
            {{- if .Values.s3.enabled }}
            - --s3
            {{- end }}
          resources: *small
          volumeMounts:
            - {name: data, mountPath: /var/lib/arustio, readOnly: true}
            # The server writes its local token here.
            - {name: tmp, mountPath: /tmp, readOnly: true}
      volumes:
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
        {{- include "arustio.identityVolume" (list . "metadata") | nindent 8 }}
        {{- with $consoleSecret }}
        - name: console-tls
          secret: {secretName: {{ quote . }}, defaultMode: 288} # 0440
        {{- end }}
  volumeClaimTemplates:
    {{- include "arustio.claimTemplate" (list "data" $values.storage) | nindent 4 }}
