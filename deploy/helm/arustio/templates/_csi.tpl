{{/* The node's directory that the driver and the mounter share. */}}
{{- define "arustio.csi.runDir" -}}
/run/arustio-csi/{{ .Values.csi.driverName }}
{{- end -}}

{{/* The name and labels of a cluster-scoped object of the driver. Takes (list $ COMPONENT). */}}
{{- define "arustio.csi.clusterMeta" -}}
name: {{ (first .).Values.csi.driverName }}-{{ trimPrefix "csi-" (last .) }}
labels:
  {{- include "arustio.labels" . | nindent 2 }}
{{- end -}}

{{/* A ClusterRoleBinding of a component's ClusterRole to its account. Takes (list $ COMPONENT). */}}
{{- define "arustio.csi.clusterRoleBinding" -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  {{- include "arustio.csi.clusterMeta" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ (include "arustio.csi.clusterMeta" . | fromYaml).name }}
subjects:
  - kind: ServiceAccount
    name: {{ include "arustio.fullname" (first .) }}-{{ last . }}
    namespace: {{ (first .).Release.Namespace | quote }}
{{- end -}}
