{{- include "outrigger.applyPreset" . -}}
{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "outrigger.fullname" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "outrigger.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Voters, observers, and the observer of `helm test`.
    - from:
        - podSelector:
            matchLabels: {{- include "outrigger.selectorLabels" . | nindent 14 }}
        - podSelector:
            matchLabels: {{- include "outrigger.observerPodLabels" . | nindent 14 }}
        - podSelector:
            matchLabels:
              outrigger/test-of: {{ include "outrigger.fullname" . }}
      ports:
        - { port: 7117, protocol: UDP }
    # The admin port asks for no password: Prometheus, and the pod of `helm test`.
    - from:
        - podSelector:
            matchLabels:
              outrigger/test-of: {{ include "outrigger.fullname" . }}
        {{- with .Values.networkPolicy.prometheus }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      ports:
        - { port: 9464, protocol: TCP }
    {{- with and (not (.Values.observers).enabled) .Values.application.ports }}
    # The application's own.
    - ports:
        {{- range . }}
        - { port: {{ .containerPort }}, protocol: {{ default "TCP" .protocol }} }
        {{- end }}
    {{- end }}
    {{- if (.Values.redisService).enabled }}
    # Clients without a sidecar. An empty list would let all namespaces in.
    - from: {{- toYaml (default (list (dict "podSelector" dict)) .Values.redisService.from) | nindent 8 }}
      ports:
        - { port: {{ int .Values.redisPort }}, protocol: TCP }
    {{- end }}
    {{- with .Values.networkPolicy.extraIngress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- if (.Values.observers).enabled }}
---
# For this chart's Deployment alone. A policy for other observers' pods would close the ports of their applications.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "outrigger.fullname" . }}-app
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "outrigger.deploymentSelectorLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "outrigger.selectorLabels" . | nindent 14 }}
      ports:
        - { port: 7117, protocol: UDP }
    {{- with .Values.networkPolicy.prometheus }}
    - from: {{- toYaml . | nindent 8 }}
      ports:
        - { port: 9464, protocol: TCP }
    {{- end }}
    {{- with .Values.application.ports }}
    - ports:
        {{- range . }}
        - { port: {{ .containerPort }}, protocol: {{ default "TCP" .protocol }} }
        {{- end }}
    {{- end }}
    {{- with .Values.networkPolicy.extraIngress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}
