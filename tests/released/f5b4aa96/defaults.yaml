# The chart's defaults, as `helm upgrade --reuse-values` brings them along.
preset: ""
nameOverride: ""
fullnameOverride: ""
replicas: 3
skipChecks: false
image:
  repository: outrigger
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []
workload:
  create: true
  name: ""
application:
  image: ""
  imagePullPolicy: IfNotPresent
  command: []
  args: []
  env: []
  envFrom: []
  ports: []
  service:
    enabled: null
    type: ClusterIP
    annotations: {}
    ports: []
  resources: {}
  livenessProbe: {}
  readinessProbe: {}
  startupProbe: {}
  volumeMounts: []
  tmp: true
  securityContext: {}
extraVolumes: []
observers:
  enabled: null
  replicas: null
  autoscaling:
    enabled: false
    minReplicas: 2
    maxReplicas: 10
    targetCPUUtilizationPercentage: 80
    metrics: []
    behavior: {}
  strategy: {}
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  serviceAccount:
    existingName: ""
    annotations: {}
  copySizeMax: null
  copyShards: []
  sidecar:
    startApplicationWhen: ready
    readyWithoutQuorum: null
    resources: {}
    env: []
    volumeMounts: []
    emptyDirSizeLimit: null
    declaresDiskLimit: null
injection:
  enabled: false
  podsComeLater: false
  patchContainers: []
cluster:
  id: ""
  initialReplicas: null
identity:
  type: secret
  secret:
    existingName: ""
    key: cluster.key
  certManager:
    issuerName: ""
    issuerKind: Issuer
    issuerGroup: cert-manager.io
    duration: 2160h
scaling:
  enabled: true
  hooks: null
  previousReplicas: null
  kubectlImage: ""
  timeoutSeconds: 270
rbac:
  create: true
test:
  timeoutSeconds: 120
config: {}
access:
  protectVoters: null
  rules: []
  tokensSecret: ""
limits:
  orgs: []
  shards: []
backup:
  to: ""
  every: 1h
  keep: 30d
  restoreIfNew: false
  verifyEvery: ""
  instanceCredentials: false
  endpoint: ""
  region: ""
  credentialsSecret: ""
  keySecret: ""
redisPort: null
redisUrl:
  enabled: true
  user: ""
  tokenKey: ""
redisService:
  enabled: false
  tlsSecret: ""
  from: []
bindAddress: "0.0.0.0"
log:
  format: json
  level: info
sidecar:
  startApplicationWhen: live
  resources:
    requests: { cpu: 100m, memory: 128Mi }
    limits: { memory: 1Gi }
  env: []
  volumeMounts: []
persistence:
  enabled: true
  storageClassName: ""
  accessModes: [ReadWriteOnce]
  size: 8Gi
  annotations: {}
  emptyDirSizeLimit: ""
serviceAccount:
  create: true
  name: ""
  annotations: {}
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
terminationGracePeriodSeconds: 60
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
containerSecurityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
topologySpread:
  hostname: DoNotSchedule
  zone: ScheduleAnyway
podDisruptionBudget:
  enabled: true
networkPolicy:
  enabled: true
  prometheus:
    - namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: monitoring } }
  extraIngress: []
monitoring:
  podMonitor: { enabled: false, interval: 15s, labels: {} }
  prometheusRule: { enabled: false, labels: {} }
  dashboard: { enabled: false, labels: { grafana_dashboard: "1" } }
  job: ""
  runbookUrl: ""
