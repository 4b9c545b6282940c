{{/* Converts server settings, by their dotted names, to environment variables. */}}
{{- define "arustio.settingsEnv" -}}
{{- range $key, $value := . }}
- name: ARUSTIO_{{ $key | replace "." "__" | upper }}
  value: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }}
{{- end }}
{{- end -}}

{{/* The settings for the names and the certificate of an endpoint. Takes (list $ "s3"|"console"). */}}
{{- define "arustio.endpointSettings" -}}
{{- $root := first . }}
{{- $part := last . }}
{{- $endpoint := get $root.Values $part }}
{{- $service := printf "%s-%s" (include "arustio.fullname" $root) $part }}
{{- $host := print $service "." $root.Release.Namespace }}
{{- $names := list $service $host (print $host ".svc") (include "arustio.host" .) }}
{{- with $endpoint.publicUrl }}
{{- $names = append $names (urlParse .).hostname | uniq }}
{{ $part }}.public_url: {{ quote . }}
{{- end }}
{{ $part }}.names: {{ toJson $names }}
{{- if $endpoint.tlsSecret }}
{{ $part }}.cert_file: /var/run/secrets/{{ $part }}/tls.crt
{{ $part }}.key_file: /var/run/secrets/{{ $part }}/tls.key
{{- end }}
{{- end -}}

{{/* The variables with which a server joins the cluster. Takes (list $ ROLE). */}}
{{- define "arustio.joinEnv" -}}
{{- $name := include "arustio.fullname" (first .) -}}
- name: ARUSTIO_CLUSTER__JOIN
  valueFrom:
    configMapKeyRef: {name: {{ $name }}-client, key: ARUSTIO_SERVER}
# Unlike a volume, a variable delays the container until the token has been published, and is
# current at each restart.
- name: ARUSTIO_JOIN_TOKEN
  valueFrom:
    secretKeyRef: {name: {{ $name }}-{{ last . }}-join-token, key: token}
{{- end -}}

{{/* The probes of a server. Startup may take ten minutes, for the recovery of a large database. */}}
{{- define "arustio.probes" -}}
startupProbe:
  httpGet: {path: /healthz, port: http}
  periodSeconds: 1
  timeoutSeconds: 5
  failureThreshold: 600
livenessProbe:
  httpGet: {path: /healthz, port: http}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: http}
  periodSeconds: 2
  timeoutSeconds: 5
  # This outlasts an election, during which no metadata server is ready.
  failureThreshold: 5
{{- end -}}

{{/* The fields that all pods of a component have. Takes (list $ VALUES). */}}
{{- define "arustio.podFields" -}}
{{ include "arustio.imagePullSecrets" (first .) }}
enableServiceLinks: false
securityContext:
  {{- include "arustio.podSecurityContext" (first .) | nindent 2 }}
{{- range $key, $value := pick (last .) "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end -}}

{{/* Spreads the pods of a component over nodes and zones. Takes (list $ COMPONENT). */}}
{{- define "arustio.antiAffinity" -}}
{{- $selector := dict "matchLabels" (include "arustio.selectorLabels" . | fromYaml) | toJson -}}
{{- $required := eq (get (first .).Values (last .)).antiAffinity "required" -}}
affinity:
  podAntiAffinity:
    {{- if $required }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - {topologyKey: kubernetes.io/hostname, labelSelector: {{ $selector }}}
    {{- end }}
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 50
        podAffinityTerm: {topologyKey: topology.kubernetes.io/zone, labelSelector: {{ $selector }}}
      {{- if not $required }}
      - weight: 100
        podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {{ $selector }}}
      {{- end }}
{{- end -}}

{{/* An entry of volumeClaimTemplates. Takes (list NAME VALUES). */}}
{{- define "arustio.claimTemplate" -}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata:
    name: {{ first . }}
  spec:
    accessModes: [ReadWriteOnce]
    {{- with (last .).storageClass }}
    storageClassName: {{ ternary "" . (eq . "-") | quote }}
    {{- end }}
    resources:
      requests: {storage: {{ (last .).size }}}
{{- end -}}

{{/* A pod that runs a client as FULLNAME-ACCOUNT, without containers. Takes (list $ ACCOUNT). */}}
{{- define "arustio.jobPodFields" -}}
{{- $root := first . -}}
{{ include "arustio.podFields" (list $root $root.Values.jobs) }}
serviceAccountName: {{ include "arustio.fullname" $root }}-{{ last . }}
automountServiceAccountToken: false
{{- end -}}

{{/* The container of such a pod, without its name, command and volume mounts. Takes (list $ COMPONENT). */}}
{{- define "arustio.jobContainer" -}}
{{- $root := first . -}}
{{ include "arustio.container" $root }}
resources: {{ toJson $root.Values.jobs.resources }}
env:
  {{- include "arustio.clientEnv" $root | nindent 2 }}
  - {name: ARUSTIO_TOKEN_FILE, value: /var/run/secrets/arustio/token}
  {{- include "arustio.storeEnv" . | trim | nindent 2 }}
{{- end -}}

{{/* The Arustio user of the release's service account FULLNAME-ACCOUNT. Takes (list $ ACCOUNT). */}}
{{- define "arustio.user" -}}
oidc:system:serviceaccount:{{ (first .).Release.Namespace }}:{{ include "arustio.fullname" (first .) }}-{{ last . }}
{{- end -}}
