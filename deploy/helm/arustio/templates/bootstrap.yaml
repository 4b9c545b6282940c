{{- /*
The chart renders no key or token, so its output is the same every time. The metadata servers' pods
fill in the Secrets and the CA.
*/}}
{{- $name := include "arustio.fullname" . }}
{{- $secrets := compact (list "cluster-key" "block-join-token" (and .Values.s3.enabled "s3-join-token")) }}
{{- range $secrets }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "arustio.objectMeta" (list $ "metadata" .) | nindent 2 }}
type: Opaque
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "arustio.objectMeta" (list . "metadata" "client") | nindent 2 }}
data:
  ARUSTIO_SERVER: {{ include "arustio.servers" . | quote }}
---
{{- $members := list }}
{{- $ids := list }}
{{- range $ordinal, $address := include "arustio.servers" . | splitList "," }}
{{- $id := get $.Values.metadata.memberIds (toString $ordinal) | default (add1 $ordinal) | int }}
{{- if has $id $ids }}
{{- fail (printf "metadata.memberIds gives two pods the ID %d; choose an ID that was never used" $id) }}
{{- end }}
{{- $ids = append $ids $id }}
{{- $members = append $members (printf "%d=%s" $id $address) }}
{{- end }}
# The list is not in the pod template, so that adding or replacing a member restarts no other one.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "arustio.objectMeta" (list . "metadata" "members") | nindent 2 }}
data:
  members: {{ join "," $members | quote }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "arustio.objectMeta" (list . "metadata" "metadata") | nindent 2 }}
  {{- with .Values.identity.serviceAccountAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "arustio.objectMeta" (list . "metadata" "metadata") | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames:
      {{- range $secrets }}
      - {{ $name }}-{{ . }}
      {{- end }}
    verbs: [get, patch]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ $name }}-client]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "arustio.objectMeta" (list . "metadata" "metadata") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-metadata}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-metadata, namespace: {{ .Release.Namespace | quote }}}
---
# An administrator of Arustio. It has no rights in Kubernetes.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "arustio.objectMeta" (list . "admin" "admin") | nindent 2 }}
  {{- with .Values.identity.serviceAccountAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
automountServiceAccountToken: false
