{{- if .Values.warmups }}
# The chart grants this account `read` on the declared mounts that it loads.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "arustio.objectMeta" (list . "warmup" "warmup") | nindent 2 }}
automountServiceAccountToken: false
{{- end }}
{{- $names := list }}
{{- range .Values.warmups }}
{{- if has .name $names }}
{{- fail (printf "warmups: the name %s is used twice" .name) }}
{{- end }}
{{- $names = append $names .name }}
{{- $shards := .shards | default 4 | int }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "arustio.objectMeta" (list $ "warmup" (print "warmup-" .name)) | nindent 2 }}
spec:
  schedule: {{ .schedule | default "@yearly" | quote }}
  suspend: {{ not .schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels:
        {{- include "arustio.labels" (list $ "warmup") | nindent 8 }}
    spec:
      completionMode: Indexed
      completions: {{ $shards }}
      parallelism: {{ $shards }}
      # A retry skips the blocks that are already cached.
      backoffLimitPerIndex: 3
      ttlSecondsAfterFinished: 86400
      template:
        metadata:
          labels:
            {{- include "arustio.podLabels" (list $ "warmup") | nindent 12 }}
        spec:
          {{- include "arustio.jobPodFields" (list $ "warmup") | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: load
              {{- include "arustio.jobContainer" (list $ "warmup") | nindent 14 }}
              command:
                - arustio
                - fs
                - load
                - --require-cached
                - --shard=$(JOB_COMPLETION_INDEX)/{{ $shards }}
                {{- with .bandwidth }}
                - --bandwidth={{ . }}
                {{- end }}
                {{- range .paths }}
                - {{ replace "$" "$$" . | quote }}
                {{- end }}
              volumeMounts:
                - {name: token, mountPath: /var/run/secrets/arustio, readOnly: true}
          volumes:
            {{- include "arustio.tokenVolume" $ | nindent 12 }}
{{- end }}
