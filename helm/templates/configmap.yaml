{{- include "outrigger.applyPreset" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "outrigger.fullname" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
data:
  outrigger.toml: |
    {{- include "outrigger.toml" . | nindent 4 }}
  observer.toml: |
    {{- include "outrigger.asObserver" (list . "outrigger.toml") | nindent 4 }}
