{{- define "shop.pod" -}}
metadata:
  labels:
    app: {{ .name }}
    {{- include "outrigger.observerPodLabels" .outrigger | nindent 4 }}
  annotations: {{- include "outrigger.observerPodAnnotations" .outrigger | nindent 4 }}
spec:
  restartPolicy: {{ .restart }}
  {{- include "outrigger.observerPodSpec" .outrigger | nindent 2 }}
  initContainers: {{- include "outrigger.observerSidecar" .outrigger | nindent 4 }}
  containers:
    - name: app
      image: {{ include "outrigger.image" .outrigger }}
      args: [--org=acme, --ns=orders, --timeout=60s, {{ .args }}]
      securityContext: {{- toYaml .outrigger.Values.containerSecurityContext | nindent 8 }}
      env: {{- include "outrigger.applicationEnv" .outrigger | nindent 8 }}
      volumeMounts: {{- include "outrigger.applicationVolumeMounts" .outrigger | nindent 8 }}
  volumes: {{- include "outrigger.observerVolumes" .outrigger | nindent 4 }}
{{- end -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: import
spec:
  backoffLimit: 0
  template:
    {{- include "shop.pod" (dict "outrigger" .Subcharts.outrigger "name" "import" "restart" "Never" "args" "put, imported, 'yes'") | nindent 4 }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: agent
spec:
  selector:
    matchLabels: { app: agent }
  template:
    {{- include "shop.pod" (dict "outrigger" .Subcharts.outrigger "name" "agent" "restart" "Always" "args" "watch") | nindent 4 }}
