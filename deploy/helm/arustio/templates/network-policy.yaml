{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "arustio.objectMeta" (list . "network" "servers") | nindent 2 }}
spec:
  podSelector:
    matchLabels: &release
      app.kubernetes.io/name: arustio
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: [metadata, block, s3]}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7411}, {port: 7412}, {port: 7414}]
      from:
        - podSelector:
            matchLabels: *release
        {{- with .Values.networkPolicy.clients }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    {{- /* A rule without peers would admit all of them. */}}
    {{- with .Values.networkPolicy.monitoring }}
    - ports: [{port: 7413}]
      from:
        {{- toYaml . | nindent 8 }}
    {{- end }}
{{- end }}
