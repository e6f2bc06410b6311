# How the cluster was founded. Written once; that it is immutable makes Kubernetes itself refuse a chart that would change it while the
# cluster runs.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "outrigger.foundingName" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
  {{- include "outrigger.keep" . | nindent 2 }}
immutable: true
data:
  id: {{ include "outrigger.clusterId" . | quote }}
  initialReplicas: {{ include "outrigger.initialReplicas" . | quote }}
  voters: {{ include "outrigger.voters" . | quote }}
