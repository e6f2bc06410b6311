apiVersion: v1
kind: Service
metadata:
  name: {{ include "outrigger.serviceName" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "outrigger.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Nodes have to find one another to get ready.
  publishNotReadyAddresses: true
  selector: {{- include "outrigger.selectorLabels" . | nindent 4 }}
  # By number: before 1.33 Kubernetes does not find the named ports of a native sidecar.
  ports:
    - { name: peer, port: 7117, targetPort: 7117, protocol: UDP }
    - { name: admin, port: 9464, targetPort: 9464, protocol: TCP }
