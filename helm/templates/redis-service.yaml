{{- include "outrigger.applyPreset" . -}}
{{- if (.Values.redisService).enabled }}
{{- if not .Values.redisPort }}
{{- fail "redisPort: got none, want the port that redisService leads to, such as 6379" }}
{{- end }}
{{- /* A node would refuse these at its start. */}}
{{- $hasTokens := false }}
{{- range (.Values.access).rules }}
{{- if .anyone }}
{{- fail "access.rules: got one for anyone, want none while redisService opens the port to other pods" }}
{{- end }}
{{- if and .token_file (not (hasKey . "uid")) (not (hasKey . "gid")) }}
{{- $hasTokens = true }}
{{- end }}
{{- end }}
{{- if not $hasTokens }}
{{- fail "access.rules: want one with a token_file and neither uid nor gid: the clients of redisService are known by tokens alone" }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "outrigger.fullname" . }}-redis
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
spec:
  # A node shows its own clients' writes at once, other nodes a moment later. So a client's connections go to one node.
  sessionAffinity: ClientIP
  selector: {{- include "outrigger.selectorLabels" . | nindent 4 }}
  ports:
    - { name: tcp-clients, port: {{ int .Values.redisPort }}, targetPort: {{ int .Values.redisPort }}, protocol: TCP }
{{- end }}
