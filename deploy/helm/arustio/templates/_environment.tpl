{{/*
What the values podLabels, env, proxy and identity add to a component's pods. Each template takes
(list $ COMPONENT).
*/}}

{{/* The value `identity` if the component has the cloud identity, and otherwise nothing. */}}
{{- define "arustio.identity" -}}
{{- if has (last .) (list "metadata" "apply" "test") -}}
{{- if eq (first .).Values.identity.tokenAudience "arustio" -}}
{{- fail "identity.tokenAudience must not be arustio, because the store could then use the token as an administrator" -}}
{{- end -}}
{{- toYaml (first .).Values.identity -}}
{{- end -}}
{{- end -}}

{{/* All labels of a pod. The chart's own take precedence, because its selectors use them. */}}
{{- define "arustio.podLabels" -}}
{{- $identity := include "arustio.identity" . | fromYaml -}}
{{- merge (include "arustio.labels" . | fromYaml) ($identity.podLabels | default dict) (first .).Values.podLabels | toYaml -}}
{{- end -}}

{{/* The entries of `env` for a container that accesses stores. */}}
{{- define "arustio.storeEnv" -}}
{{- $values := (first .).Values }}
{{- with $values.proxy }}
{{- with .http }}
- {name: HTTP_PROXY, value: {{ quote . }}}
{{- end }}
{{- with .https }}
- {name: HTTPS_PROXY, value: {{ quote . }}}
{{- end }}
{{- if or .http .https }}
{{- $direct := list "localhost" "127.0.0.1" ".svc" (print "." $values.clusterDomain) "169.254.0.0/16" "metadata.google.internal" }}
- {name: NO_PROXY, value: {{ concat $direct (.noProxy | default list) | join "," | quote }}}
{{- end }}
{{- end }}
{{- range $values.env }}
{{- /* The processes that serve the volumes of applications get no Secret of the release. */}}
{{- if not (and .valueFrom (eq (last $) "csi-mounter")) }}
- {{ toJson . }}
{{- end }}
{{- end }}
{{- range (include "arustio.identity" . | fromYaml).env }}
- {{ toJson . }}
{{- end }}
{{- end -}}

{{/* The entry of `volumes` for the token of the cloud identity, if there is one. */}}
{{- define "arustio.identityVolume" -}}
{{- with (include "arustio.identity" . | fromYaml).tokenAudience -}}
- name: identity
  projected:
    sources:
      - serviceAccountToken: {audience: {{ quote . }}, path: token, expirationSeconds: 3600}
{{- end -}}
{{- end -}}

{{/* The entry of `volumeMounts` for that volume. */}}
{{- define "arustio.identityMount" -}}
{{- if include "arustio.identityVolume" . -}}
- {name: identity, mountPath: /var/run/secrets/identity, readOnly: true}
{{- end -}}
{{- end -}}
