{{/* The prefix of all object names. The limit leaves room for the suffixes of pods and Jobs. */}}
{{- define "arustio.fullname" -}}
{{- $name := ternary .Release.Name (printf "%s-arustio" .Release.Name) (contains "arustio" .Release.Name) -}}
{{- $name = .Values.fullnameOverride | default $name -}}
{{- if gt (len $name) 30 -}}
{{- fail (printf "the name %s has more than 30 characters; use a shorter release name, or set fullnameOverride" $name) -}}
{{- end -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]*[a-z0-9])?$" $name) -}}
{{- fail (printf "the name %s is not valid for a Service; use a release name that starts with a letter and has no dots, or set fullnameOverride" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{/* The labels that select a component's pods. Takes (list $ COMPONENT). */}}
{{- define "arustio.selectorLabels" -}}
app.kubernetes.io/name: arustio
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{/* All labels of a component's objects. Takes (list $ COMPONENT). */}}
{{- define "arustio.labels" -}}
{{- $root := first . -}}
{{ include "arustio.selectorLabels" . }}
app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ $root.Release.Service }}
helm.sh/chart: {{ printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_" }}
{{- end -}}

{{/* The name, namespace and labels of the object FULLNAME-SUFFIX. Takes (list $ COMPONENT SUFFIX). */}}
{{- define "arustio.objectMeta" -}}
{{- $root := first . -}}
name: {{ include "arustio.fullname" $root }}-{{ last . }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "arustio.labels" (initial .) | nindent 2 }}
{{- end -}}

{{- define "arustio.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end -}}

{{/* The pod field imagePullSecrets. */}}
{{- define "arustio.imagePullSecrets" -}}
imagePullSecrets: [{{ range .Values.image.pullSecrets }}{name: {{ quote . }}}, {{ end }}]
{{- end -}}

{{/* The security context of an unprivileged pod. 10001 is the user of the image. */}}
{{- define "arustio.podSecurityContext" -}}
runAsNonRoot: true
runAsUser: 10001
runAsGroup: 10001
fsGroup: 10001
fsGroupChangePolicy: OnRootMismatch
seccompProfile: {type: RuntimeDefault}
{{- end -}}

{{/* The security context of an unprivileged container. */}}
{{- define "arustio.securityContext" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end -}}

{{/* The image and the security context of an unprivileged container. */}}
{{- define "arustio.container" -}}
image: {{ include "arustio.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  {{- include "arustio.securityContext" . | nindent 2 }}
{{- end -}}

{{/* The DNS name of the Service FULLNAME-SUFFIX. Takes (list $ SUFFIX). */}}
{{- define "arustio.host" -}}
{{- $root := first . -}}
{{ include "arustio.fullname" $root }}-{{ last . }}.{{ $root.Release.Namespace }}.svc.{{ $root.Values.clusterDomain }}
{{- end -}}

{{/* The addresses of the metadata servers, separated by commas. */}}
{{- define "arustio.servers" -}}
{{- range $ordinal := until (int .Values.metadata.replicas) -}}
{{ if $ordinal }},{{ end }}{{ include "arustio.host" (list $ (printf "metadata-%d" $ordinal)) }}:7411
{{- end -}}
{{- end -}}

{{/*
The variables with which a client finds and verifies the cluster. The container starts once the
metadata servers have published the fingerprint of their CA.
*/}}
{{- define "arustio.clientEnv" -}}
- name: ARUSTIO_SERVER
  value: {{ include "arustio.servers" . | quote }}
- name: ARUSTIO_CA
  valueFrom:
    configMapKeyRef: {name: {{ include "arustio.fullname" . }}-client, key: ARUSTIO_CA}
{{- end -}}

{{/* The volume `token`, whose file `token` authenticates the pod's service account to Arustio. */}}
{{- define "arustio.tokenVolume" -}}
- name: token
  projected:
    sources:
      - serviceAccountToken: {audience: arustio, path: token, expirationSeconds: 3600}
{{- end -}}

{{/* The node's directory for the sockets of block nodes. Pods mount it at /run/arustio-block. */}}
{{- define "arustio.socketHostPath" -}}
/run/arustio-block/{{ .Release.Namespace }}.{{ include "arustio.fullname" . }}
{{- end -}}
