apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shop
spec:
  replicas: {{ .Values.outrigger.replicas }}
  serviceName: {{ include "outrigger.serviceName" .Subcharts.outrigger }}
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: shop }
  template:
    metadata:
      labels:
        app: shop
        {{- include "outrigger.podLabels" .Subcharts.outrigger | nindent 8 }}
      annotations:
        {{- include "outrigger.podAnnotations" .Subcharts.outrigger | nindent 8 }}
    spec:
      {{- include "outrigger.podSpec" .Subcharts.outrigger | nindent 6 }}
      initContainers:
        {{- include "outrigger.sidecar" .Subcharts.outrigger | nindent 8 }}
      containers:
        - name: shop
          image: registry.example/shop:1.2
          securityContext:
            {{- include "outrigger.applicationSecurityContext" .Subcharts.outrigger | nindent 12 }}
          env:
            {{- include "outrigger.applicationEnv" .Subcharts.outrigger | nindent 12 }}
          volumeMounts:
            {{- include "outrigger.applicationVolumeMounts" .Subcharts.outrigger | nindent 12 }}
      volumes:
        {{- include "outrigger.volumes" .Subcharts.outrigger | nindent 8 }}
  volumeClaimTemplates:
    {{- include "outrigger.volumeClaimTemplates" .Subcharts.outrigger | nindent 4 }}
