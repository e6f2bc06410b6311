{{- if .Values.monitoring.prometheusRule.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "outrigger.fullname" . }}
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "outrigger.labels" . | nindent 4 }}
    {{- with .Values.monitoring.prometheusRule.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- /* The file's own {{ }} are Prometheus': it is not a template of Helm's. */}}
  {{- $rules := .Files.Get "files/alerts.yaml" | replace "@JOB@" (include "outrigger.job" .) | replace "@WORKLOAD@" (include "outrigger.workloadName" .) | replace "@NAMESPACE@" .Release.Namespace | fromYaml }}
  {{- with $url := .Values.monitoring.runbookUrl }}
  {{- range (first $rules.groups).rules }}
  {{- $_ := set .annotations "runbook_url" (printf "%s#%s" $url (lower .alert)) }}
  {{- end }}
  {{- end }}
  {{- toYaml $rules | nindent 2 }}
{{- end }}
