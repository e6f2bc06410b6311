{{- if .Values.podDisruptionBudget.enabled }}
{{- $canLoseOne := ge (int .Values.replicas) 3 }}
{{- /* A budget stays once it is made: Helm 3 cannot roll a failed upgrade back if that was to delete an object. */}}
{{- if or $canLoseOne (lookup "policy/v1" "PodDisruptionBudget" .Release.Namespace (include "outrigger.fullname" .) | dig "metadata" "labels" "outrigger/cluster" "") }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "outrigger.fullname" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
spec:
  {{- if $canLoseOne }}
  # Not a majority of `replicas`: while pods come and go, the voters are others.
  maxUnavailable: 1
  {{- else }}
  maxUnavailable: 100%
  unhealthyPodEvictionPolicy: AlwaysAllow
  {{- end }}
  selector:
    matchLabels: {{- include "outrigger.selectorLabels" . | nindent 6 }}
{{- end }}
{{- end }}
