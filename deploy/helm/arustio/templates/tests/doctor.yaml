# Authenticates with a service account token, and checks the servers and the stores from a pod.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "arustio.fullname" . }}-test
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "arustio.podLabels" (list . "test") | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "arustio.jobPodFields" (list . "admin") | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: doctor
      {{- include "arustio.jobContainer" (list . "test") | nindent 6 }}
      command: [arustio, admin, doctor]
      volumeMounts:
        - {name: token, mountPath: /var/run/secrets/arustio, readOnly: true}
        {{- include "arustio.identityMount" (list . "test") | nindent 8 }}
  volumes:
    {{- include "arustio.tokenVolume" . | nindent 4 }}
    {{- include "arustio.identityVolume" (list . "test") | nindent 4 }}
