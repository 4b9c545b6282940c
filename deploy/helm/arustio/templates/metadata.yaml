{{- $name := include "arustio.fullname" . }}
{{- $values := .Values.metadata }}
{{- $settings := dict
  "server.role" (ternary "metadata,s3" "metadata" .Values.s3.enabled)
  "server.listen" "0.0.0.0:7411"
  "server.data_dir" "/var/lib/arustio/data"
  "server.shutdown_grace" "20s"
  "http.listen" "0.0.0.0:7413"
  "console.enabled" .Values.console.enabled }}
{{- $certificates := dict }}
{{- range $part := list "s3" "console" }}
{{- $endpoint := get $.Values $part }}
{{- if $endpoint.enabled }}
{{- $host := printf "%s-%s.%s" $name $part $.Release.Namespace }}
{{- $names := list (printf "%s-%s" $name $part) $host (print $host ".svc") (include "arustio.host" (list $ $part)) }}
{{- with $endpoint.publicUrl }}
{{- $names = append $names (urlParse .).hostname | uniq }}
{{- $_ := set $settings (print $part ".public_url") . }}
{{- end }}
{{- $_ := set $settings (print $part ".names") $names }}
{{- with $endpoint.tlsSecret }}
{{- $_ := set $certificates $part . }}
{{- $_ := set $settings (print $part ".cert_file") (printf "/var/run/secrets/%s/tls.crt" $part) }}
{{- $_ := set $settings (print $part ".key_file") (printf "/var/run/secrets/%s/tls.key" $part) }}
{{- end }}
{{- end }}
{{- end }}
{{- if and .Values.s3.enabled (not .Values.s3.publicUrl) }}
{{- $_ := set $settings "s3.public_url" (printf "https://%s:7414" (include "arustio.host" (list . "s3"))) }}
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
        {{- include "arustio.labels" (list . "metadata") | nindent 8 }}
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
            {{- include "arustio.settingsEnv" (mergeOverwrite $settings $values.settings) | trim | nindent 12 }}
          ports:
            - {name: grpc, containerPort: 7411}
            - {name: http, containerPort: 7413}
            {{- if .Values.s3.enabled }}
            - {name: s3, containerPort: 7414}
            {{- end }}
          {{- include "arustio.probes" . | nindent 10 }}
          lifecycle:
            # Keeps serving until every node has stopped routing new S3 connections to this pod.
            preStop:
              sleep: {seconds: 5}
          resources: {{ toJson $values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/arustio}
            - {name: tmp, mountPath: /tmp}
            {{- range $part, $_ := $certificates }}
            - {name: {{ $part }}-tls, mountPath: /var/run/secrets/{{ $part }}, readOnly: true}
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
          resources: *small
          volumeMounts:
            - {name: data, mountPath: /var/lib/arustio, readOnly: true}
            # The server writes its local token here.
            - {name: tmp, mountPath: /tmp, readOnly: true}
      volumes:
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
        {{- range $part, $secret := $certificates }}
        - name: {{ $part }}-tls
          secret: {secretName: {{ quote $secret }}, defaultMode: 288} # 0440
        {{- end }}
  volumeClaimTemplates:
    {{- include "arustio.claimTemplate" (list "data" $values.storage) | nindent 4 }}
