{{- if .Values.monitoring.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "outrigger.fullname" . }}
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "outrigger.labels" . | nindent 4 }}
    {{- with .Values.monitoring.podMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels: {{- include "outrigger.selectorLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: admin
      path: /metrics
      interval: {{ .Values.monitoring.podMonitor.interval }}
---
# A job of their own: the alerts count the voters' pods.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "outrigger.fullname" . }}-observers
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "outrigger.labels" . | nindent 4 }}
    {{- with .Values.monitoring.podMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels: {{- include "outrigger.observerPodLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: outrigger-admin
      path: /metrics
      interval: {{ .Values.monitoring.podMonitor.interval }}
{{- end }}
