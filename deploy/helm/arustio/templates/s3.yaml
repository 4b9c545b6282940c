{{- if .Values.s3.enabled }}
{{- $values := .Values.s3 }}
{{- $settings := dict
  "server.role" "s3"
  "server.listen" "[::]:7411"
  "server.advertise" (print (include "arustio.host" (list . "s3")) ":7411")
  "server.data_dir" "/var/lib/arustio/data"
  "server.shutdown_grace" "20s"
  "http.listen" "[::]:7413"
  "audit.stdout" true }}
{{- $_ := merge $settings (include "arustio.endpointSettings" (list . "s3") | fromYaml) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "arustio.objectMeta" (list . "s3" "s3") | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "arustio.objectMeta" (list . "s3" "s3") | nindent 2 }}
spec:
  replicas: {{ $values.replicas }}
  {{- if eq $values.antiAffinity "required" }}
  # There may be no node for an additional pod.
  strategy:
    rollingUpdate: {maxUnavailable: 1}
  {{- end }}
  selector:
    matchLabels:
      {{- include "arustio.selectorLabels" (list . "s3") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "arustio.podLabels" (list . "s3") | nindent 8 }}
      {{- with $values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "arustio.podFields" (list . $values) | nindent 6 }}
      {{- include "arustio.antiAffinity" (list . "s3") | nindent 6 }}
      serviceAccountName: {{ include "arustio.fullname" . }}-s3
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      containers:
        - name: server
          {{- include "arustio.container" . | nindent 10 }}
          command: [arustio-server]
          env:
            {{- include "arustio.joinEnv" (list . "s3") | nindent 12 }}
            {{- include "arustio.storeEnv" (list . "s3") | trim | nindent 12 }}
            {{- include "arustio.settingsEnv" (mergeOverwrite $settings $values.settings) | trim | nindent 12 }}
          ports:
            - {name: http, containerPort: 7413}
            - {name: s3, containerPort: 7414}
          {{- include "arustio.probes" . | nindent 10 }}
          lifecycle:
            # Keeps serving until every node has stopped routing new connections to this pod.
            preStop:
              sleep: {seconds: 5}
          resources: {{ toJson $values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/arustio}
            - {name: tmp, mountPath: /tmp}
            {{- if $values.tlsSecret }}
            - {name: s3-tls, mountPath: /var/run/secrets/s3, readOnly: true}
            {{- end }}
      volumes:
        # Holds the server's certificate, and its audit log, which limits its own size.
        - name: data
          emptyDir: {}
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
        {{- with $values.tlsSecret }}
        - name: s3-tls
          secret: {secretName: {{ quote . }}, defaultMode: 288} # 0440
        {{- end }}
{{- end }}
