{{- if and (eq .Values.identity.type "secret") (not .Values.identity.secret.existingName) }}
{{- /* Made at the installation and kept ever after: pods with another key would be refused by the others. Immutable, so that what
renders the chart without looking at the cluster fails to replace it. */}}
{{- $name := include "outrigger.secretName" . }}
{{- $key := .Values.identity.secret.key }}
{{- $content := randAlphaNum 64 | b64enc }}
{{- with lookup "v1" "Secret" .Release.Namespace $name }}
{{- $content = required (printf "identity.secret.key: got %q, which Secret %s does not have" $key $name) (index .data $key) }}
{{- end }}
{{- include "outrigger.immutable" (list . "Secret" $name (dict $key $content)) }}
{{- end }}
