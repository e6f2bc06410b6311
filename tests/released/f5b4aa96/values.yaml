# Five voters, and a web application beside observers, with a storage class, Prometheus' and Grafana's objects and rules of its own.
# It has a Service, tokens, limits, backups to S3, and the port for Redis clients, with TLS. The observers copy only small and named shards.
preset: redis
fullnameOverride: shop
replicas: 5
image: { repository: registry.example/outrigger, tag: "0.5.0" }
imagePullSecrets: [{ name: pull }]
application:
  image: registry.example/shop:1.2
  command: [/shop]
  args: ["--listen=:8080"]
  env: [{ name: LEVEL, value: debug }]
  envFrom: [{ configMapRef: { name: shop-settings } }]
  ports: [{ name: http, containerPort: 8080 }]
  resources: { requests: { cpu: 250m, memory: 256Mi } }
  livenessProbe: { httpGet: { path: /live, port: http } }
  readinessProbe: { httpGet: { path: /ready, port: http } }
  startupProbe: { httpGet: { path: /live, port: http }, failureThreshold: 30 }
  volumeMounts: [{ name: cache, mountPath: /cache }]
  tmp: false
  securityContext: { runAsUser: 1000 }
  service: { enabled: true, type: LoadBalancer, annotations: { note: shop }, ports: [{ port: 80, targetPort: 8080 }] }
extraVolumes: [{ name: cache, emptyDir: {} }, { name: backups, persistentVolumeClaim: { claimName: shop-backups } }]
cluster: { id: shop-production }
config: { node: { disk_max: 40GiB }, store: { idle_evict_after: 1h }, timeouts: { propose: 1s }, cluster: { max_skew: 5s, replication_factor: "3" }, socket: { browser: true, quorum_reads: [acme/limits], local_reads: ["acme/cache*"] }, admin: { org_metrics_max: "10" }, traces: { enabled: true, endpoint: "http://collector.example:4318", ratio: 0.1 } }
log: { format: text, level: "outrigger=debug" }
sidecar: { startApplicationWhen: ready, env: [{ name: RUST_BACKTRACE, value: "1" }], volumeMounts: [{ name: backups, mountPath: /backups }] }
persistence: { storageClassName: fast, size: 50Gi, accessModes: [ReadWriteOncePod], annotations: { backup: daily } }
serviceAccount: { annotations: { note: shop } }
podAnnotations: { team: shop }
podLabels: { tier: web }
nodeSelector: { disk: ssd }
tolerations: [{ key: dedicated, operator: Exists }]
affinity: { nodeAffinity: { requiredDuringSchedulingIgnoredDuringExecution: { nodeSelectorTerms: [{ matchExpressions: [{ key: disk, operator: In, values: [ssd] }] }] } } }
priorityClassName: high
networkPolicy:
  prometheus: [{ namespaceSelector: {}, podSelector: { matchLabels: { app: prometheus } } }]
  extraIngress: [{ from: [{ podSelector: { matchLabels: { app: probe } } }], ports: [{ port: 9464, protocol: TCP }] }]
monitoring: { runbookUrl: "https://wiki.example/operations", podMonitor: { enabled: true, labels: { release: prometheus } }, prometheusRule: { enabled: true }, dashboard: { enabled: true } }
access:
  protectVoters: true
  rules: [{ uid: 1000, orgs: ["*"], allow: write }, { token_file: acme, orgs: [acme], allow: write }]
  tokensSecret: shop-tokens
limits: { orgs: [{ org: "*", bytes_max: 5GiB, requests_per_second_max: 2000 }], shards: [{ shard: "acme/cache*", bytes_max: 1GiB, evict: true }, { shard: "acme/app*", bytes_max: 1GiB, evict: expiring }] }
backup: { to: "s3://backups/shop", every: 2h, keep: 7d, verifyEvery: 12h, instanceCredentials: true, restoreIfNew: true, endpoint: "https://s3.example", region: eu-west-1, credentialsSecret: shop-s3, keySecret: shop-backup-key }
redisPort: 6379
redisUrl: { enabled: true, user: acme/shop, tokenKey: acme }
redisService: { enabled: true, tlsSecret: shop-tls, from: [{ podSelector: { matchLabels: { app: worker } } }] }
observers:
  enabled: true
  copySizeMax: 16MiB
  copyShards: ["acme/flags*"]
  autoscaling: { enabled: true, minReplicas: 3, maxReplicas: 50, targetCPUUtilizationPercentage: 70, behavior: { scaleDown: { stabilizationWindowSeconds: 60 } } }
  strategy: { rollingUpdate: { maxSurge: 2 } }
  podLabels: { role: front }
  podAnnotations: { note: front }
  nodeSelector: { pool: web }
  tolerations: [{ key: spot, operator: Exists }]
  serviceAccount: { annotations: { note: front } }
  sidecar: { startApplicationWhen: live, readyWithoutQuorum: true, resources: { limits: { memory: 256Mi } }, env: [{ name: RUST_BACKTRACE, value: "1" }], emptyDirSizeLimit: 2Gi, declaresDiskLimit: true }
injection: { patchContainers: [web] }
rbac: { create: true }
test: { timeoutSeconds: 200 }
skipChecks: false
