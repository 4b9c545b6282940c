# Authenticates with a service account token, and checks the servers and the stores from a pod.
apiVersion: v1
kind: Pod
metadata:
  {{- include "arustio.objectMeta" (list . "test" "test") | nindent 2 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "arustio.jobPodFields" (list . "admin") | nindent 2 }}
  containers:
    - name: doctor
      {{- include "arustio.jobContainer" . | nindent 6 }}
      command: [arustio, admin, doctor]
      volumeMounts:
        - {name: token, mountPath: /var/run/secrets/arustio, readOnly: true}
  volumes:
    {{- include "arustio.tokenVolume" . | nindent 4 }}
