{{- if .Values.monitoring.dashboard.enabled }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "outrigger.fullname" . }}-dashboard
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "outrigger.labels" . | nindent 4 }}
    {{- with .Values.monitoring.dashboard.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
data:
  outrigger.json: |
    {{- .Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
