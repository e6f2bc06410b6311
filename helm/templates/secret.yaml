{{- if and (eq .Values.identity.type "secret") (not .Values.identity.secret.existingName) }}
{{- $name := include "outrigger.secretName" . }}
{{- $key := .Values.identity.secret.key }}
{{- $kept := lookup "v1" "Secret" .Release.Namespace $name }}
# Made at the installation and kept ever after: pods with another key would be refused by the others. Immutable, so that what
# renders the chart without looking at the cluster fails to replace it.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
  {{- include "outrigger.keep" . | nindent 2 }}
type: Opaque
immutable: true
data:
  {{- if $kept }}
  {{ $key }}: {{ required (printf "identity.secret.key: got %q, which Secret %s does not have" $key $name) (index $kept.data $key) }}
  {{- else }}
  {{ $key }}: {{ randAlphaNum 64 | b64enc }}
  {{- end }}
{{- end }}
