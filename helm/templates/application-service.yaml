{{- include "outrigger.applyPreset" . -}}
{{- if (.Values.application.service).enabled }}
{{- $service := .Values.application.service }}
{{- if not .Values.application.ports }}
{{- fail "application.ports: got none, want those that application.service leads to: the NetworkPolicy opens no others" }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "outrigger.fullname" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
  {{- with $service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ default "ClusterIP" $service.type }}
  selector: {{- include (empty (.Values.observers).enabled | ternary "outrigger.selectorLabels" "outrigger.deploymentSelectorLabels") . | nindent 4 }}
  ports:
    {{- with $service.ports }}
    {{- toYaml . | nindent 4 }}
    {{- else }}
    {{- range .Values.application.ports }}
    {{- $protocol := default "TCP" .protocol }}
    {{- /* Several ports of a Service need names. */}}
    - name: {{ default (printf "%s-%d" (lower $protocol) (int .containerPort)) .name | quote }}
      port: {{ .containerPort }}
      targetPort: {{ .containerPort }}
      protocol: {{ $protocol }}
    {{- end }}
    {{- end }}
{{- end }}
