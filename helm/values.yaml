# Values of the chart, each with its reason. values.schema.json checks them.

# redis: the chart as a Redis for your application. It stands for these values, and any of them that you set yourself wins:
#   observers.enabled: true, if there is an application    the application is a Deployment, with a sidecar in each pod
#   application.service.enabled: true, if it has ports     its Service
#   redisPort: 6379                                        its REDIS_URL
#   access.protectVoters: true                             no rule may let it change the voters
#   observers.copySizeMax: 0B                              its pods copy no data, so they cost the same however much there is
#   observers.sidecar.emptyDirSizeLimit: 256Mi             and so they need little disk
#   observers.sidecar.readyWithoutQuorum: true             they stay in the Service while there is no quorum
# Without a preset these have the defaults below.
preset: ""

nameOverride: ""
fullnameOverride: ""

# How many pods the StatefulSet has. Each is a voter. Three survive the loss of one, five of two; an even
# number survives no more than the odd one below it. 0 parks the cluster: come back with as many as there were.
replicas: 3

# Renders what the chart refuses because it would stop the cluster, such as two pods without volumes (templates/checks.yaml).
# Also installs without the right to list pods. Then delete all pods of an earlier installation first: while one mounts a deleted
# key or founding ConfigMap, new pods on its node get the old content.
skipChecks: false

image:
  repository: outrigger
  # Empty: the chart's appVersion, so a newer chart brings a newer image. Tag an image with the version that its program prints.
  tag: ""
  # sha256:...; where set, it counts and not the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The StatefulSet. A chart of one's own that includes `outrigger.sidecar` in its own StatefulSet says create: false and names
# that StatefulSet here, as pods' names are nodes' names.
workload:
  create: true
  # Empty: the release's full name.
  name: ""

# What runs beside Outrigger. It finds the socket in OUTRIGGER_SOCKET.
application:
  # Empty: no application, so the pods run their nodes alone. A command or args alone run in Outrigger's own image.
  image: ""
  imagePullPolicy: IfNotPresent
  command: []
  args: []
  # These replace the chart's variables of the same names.
  env: []
  envFrom: []
  # As in a container. The NetworkPolicy lets anybody in to these, and nobody to others.
  ports: []
  # A Service of the release's full name. Off by default: Helm refuses an upgrade where you have one of that name.
  service:
    enabled: null
    type: ClusterIP
    annotations: {}
    # As in a Service, such as [{port: 80, targetPort: 8080}]. Empty: each of `ports` under its own number.
    ports: []
  resources: {}
  livenessProbe: {}
  readinessProbe: {}
  startupProbe: {}
  volumeMounts: []
  # An emptyDir at /tmp, if the root file system is read-only and nothing else is mounted there.
  tmp: true
  # Added to, or over, the one that the chart gives: not root, read-only root file system, no capability.
  securityContext: {}
# More volumes of the pod, for the application.
extraVolumes: []

# Observers are nodes without a vote, on an emptyDir: the sidecars of Deployments, Jobs and DaemonSets.
observers:
  # true: `application` runs as a Deployment, and the StatefulSet holds the voters alone.
  enabled: null
  # Applied when it changes, so other upgrades keep what `kubectl scale` has set. Empty: one pod at first, or two with the values for
  # GitOps. Ignored while `autoscaling` is on.
  replicas: null
  autoscaling:
    enabled: false
    minReplicas: 2
    maxReplicas: 10
    # Of application.resources.requests.cpu, which has to be set.
    targetCPUUtilizationPercentage: 80
    # As in a HorizontalPodAutoscaler. Any metrics replace the target above.
    metrics: []
    behavior: {}
  # As in a Deployment.
  strategy: {}
  # Added to the values of the same names below.
  podLabels: {}
  podAnnotations: {}
  # Empty: the values of the same names below; of `affinity` only nodeAffinity.
  nodeSelector: {}
  tolerations: []
  affinity: {}
  # Observers do not share the voters' account, which may have the backups' role.
  serviceAccount:
    # Empty: one is made, if serviceAccount.create is true.
    existingName: ""
    annotations: {}
  # No observer copies a larger shard than this, as in 16MiB: it asks the voters instead. 0: no copies. Empty: all that fit.
  # An earlier image, without store.copy_size_max, does not start with it.
  copySizeMax: null
  # These shards are copied whatever copySizeMax says, as in [shop/flags*]. An image before 0.5.0 does not start with it.
  copyShards: []
  # Of every observer: in that Deployment, in your own chart, or injected.
  sidecar:
    # As sidecar.startApplicationWhen. A new observer has nothing to read until it has joined.
    startApplicationWhen: ready
    # true: once started, the pod stays ready, and so in its Service, while there is no quorum. Writes fail meanwhile.
    readyWithoutQuorum: null
    # For each resource that you do not name here: requests of 50m and 64Mi, and the limits of sidecar.resources.
    # On a busy machine the request is all the CPU it gets.
    resources: {}
    # Of sidecar.env, observers get only the settings of [access], [limits], [store], [timeouts] and [cluster].
    env: []
    volumeMounts: []
    # The sidecar's disk, which it also requests as ephemeral-storage. A shard that does not fit is used without a copy.
    # Empty: the ephemeral-storage in `resources`, or else 1Gi. "0": no limit.
    emptyDirSizeLimit: null
    # Whether that size is also its limit of ephemeral-storage, which adds to the application's. Beside an application without such a
    # limit it would bind the whole pod. Empty: true, except where the chart sees that the application has none (README.md, An observer's disk).
    declaresDiskLimit: null

# Adds an observer to each new pod of this namespace that has the label `outrigger/inject: RELEASE`. The cluster needs
# MutatingAdmissionPolicy, and you the right to make one.
injection:
  enabled: false
  # A chart that has this one as a dependency is installed before the policy is in force, so that is refused. true: none of its own
  # pods has the label.
  podsComeLater: false
  # Without MutatingAdmissionPolicy: the names of containers in other charts' pods. For each, the ConfigMap FULLNAME-patch has a patch
  # that adds the observer (README.md, Deployments, Jobs and other workloads).
  patchContainers: []

cluster:
  # Nodes of clusters with different ids refuse each other. Empty: the release's full name at the installation; it stays.
  id: ""
  # How many pods the cluster was founded with: they are its first voters. Empty: `replicas` at the installation, which the
  # chart then keeps (see templates/founding.yaml). To be set where charts are rendered without the cluster at hand, as by many
  # GitOps tools.
  initialReplicas: null

# How nodes prove who they are.
identity:
  # secret: one key that all share. certManager: a certificate for each pod, by cert-manager's CSI driver.
  type: secret
  secret:
    # A Secret of one's own, with the key below. Empty: made once, and kept by upgrades. To be set where charts are rendered
    # without the cluster at hand.
    existingName: ""
    key: cluster.key
  certManager:
    issuerName: ""
    issuerKind: Issuer
    issuerGroup: cert-manager.io
    duration: 2160h

# Votes follow pods: the nodes read the StatefulSet's replicas from Kubernetes, and change the voters themselves.
scaling:
  # false: pods beyond the founders only hold a copy, and nothing is done before pods go. All is up to you and `outrigger cluster`.
  enabled: true
  # true: Helm hooks change the voters instead, for images that print 0.1.0 and pods that cannot reach the API server. Empty: true if
  # the image's tag is such a version. Pods that run with hooks keep them, until their image changes to a later version or you say
  # false. The three values below are for hooks.
  hooks: null
  # How many pods there were before this upgrade. Empty: asked of Kubernetes. Only for rendering without it.
  previousReplicas: null
  # Runs `outrigger cluster remove` in a pod that stays, before pods go. kubectl has to be within one minor version of the cluster.
  # Empty: Kubernetes' own image, of the cluster's minor version.
  kubectlImage: ""
  # How long taking votes away may take; shorter than `helm upgrade --timeout`, 5 minutes by default.
  timeoutSeconds: 270

rbac:
  # The Role that lets nodes read the StatefulSet's scale. false: grant what templates/rbac.yaml has yourself.
  create: true

test:
  # How long `helm test` waits for the cluster to be in order; shorter than its --timeout, 5 minutes by default.
  timeoutSeconds: 120

# More of outrigger.toml, as in {store: {idle_evict_after: 1h}, timeouts: {propose: 1s}}; every value a string.
# {cluster: {replication_factor: "3"}} counts at the installation only; later `outrigger cluster replication-factor` changes it
# (docs/operations.md, On how many voters each shard is).
config: {}

# Who may do what, as [access] of outrigger.toml. The chart adds a rule for its own containers (README.md, Access and limits).
access:
  # Without rules, clients may read and write everything, but changing voters and making backups takes `kubectl exec -c outrigger`.
  # false: without rules, clients may do that too. true: the chart also refuses rules of yours that let the application administer.
  protectVoters: null
  # Such as [{uid: 1000, orgs: ["*"], allow: write}, {token_file: acme, orgs: [acme], allow: write}].
  rules: []
  # A Secret of yours. A token_file that is no absolute path is one of its keys, with a token on each line.
  tokensSecret: ""

# What an org or a shard may use of each node, as [limits] of outrigger.toml.
limits:
  # Such as [{org: "*", bytes_max: 5GiB, requests_per_second_max: 2000}].
  orgs: []
  # Such as [{shard: "acme/cache*", bytes_max: 1GiB, evict: true}]. `evict: expiring` spares keys without a time to live.
  shards: []

# Backups that the cluster makes of itself (README.md, Backups).
backup:
  # s3://, gs:// or az://bucket/prefix; or the path of a volume that all pods share, from `extraVolumes` and `sidecar.volumeMounts`. Empty: none.
  to: ""
  every: 1h
  # How far back a restore can go.
  keep: 30d
  # A cluster that has never held a key fills itself from there, and serves only then.
  restoreIfNew: false
  # How often the cluster reads back all of its latest backup. Empty: daily.
  verifyEvery: ""
  # Ask the metadata service for credentials, as Workload Identity on GKE needs.
  instanceCredentials: false
  # The store's URL. Empty: Amazon's.
  endpoint: ""
  region: ""
  # A Secret of yours with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or another cloud's variables. Empty: a role from `serviceAccount.annotations`, or `sidecar.env`.
  credentialsSecret: ""
  # A Secret of yours whose `backup.key` encrypts the backups. Keep a copy elsewhere. Empty: not encrypted.
  keySecret: ""

# A TCP port on 127.0.0.1 for the pod's own containers, such as 6379. The application finds it in REDIS_URL. 0: none.
# The image of the first release does not know it.
redisPort: null
redisUrl:
  # false: the chart sets no REDIS_URL, so that one from `envFrom` or from the image counts.
  enabled: true
  # Its user, which names the shard, such as shop/orders.
  user: ""
  # Its password, for access.rules: a key of access.tokensSecret with one token and no line break. Every pod with a sidecar gets it.
  tokenKey: ""
# Opens that port to pods without a sidecar, which so need not hold the cluster's key. It takes a rule with tokens.
redisService:
  enabled: false
  # A Secret of yours with tls.crt and tls.key, for rediss:// and https://. A renewal needs no restart. Empty: no TLS.
  tlsSecret: ""
  # Whom the NetworkPolicy lets in, as NetworkPolicyPeers. Empty: the pods of this namespace.
  from: []

# Where nodes and the admin port listen: "0.0.0.0", or "[::]", which pods need whose first address is IPv6.
bindAddress: "0.0.0.0"

log:
  format: json
  level: info

sidecar:
  # When the application starts. live: as soon as the socket answers; it can read what is here, even while no quorum is in
  # reach. ready: once this node serves and has what the others have; with no quorum in reach, the application does not start.
  startApplicationWhen: live
  resources:
    requests: { cpu: 100m, memory: 128Mi }
    # No limit for the CPU: throttled, a node looks lost to its peers.
    limits: { memory: 1Gi }
  env: []
  # For a volume of `extraVolumes` that backups go to.
  volumeMounts: []

# Kubernetes refuses to change these in a StatefulSet that exists: docs/kubernetes.md says how to enlarge the volumes.
persistence:
  # false: an emptyDir, which a pod loses with its place. Its node comes back with another disk, which the others put in the place of
  # the lost one as long as a majority of them is there; it is ready when that is done. Should a majority go at once, all is lost.
  enabled: true
  storageClassName: ""
  accessModes: [ReadWriteOnce]
  size: 8Gi
  annotations: {}
  # Of the emptyDir, and the default of node.disk_max. Empty: no limit.
  emptyDirSizeLimit: ""

serviceAccount:
  create: true
  # Empty: the release's full name, or `default` where none is created.
  name: ""
  annotations: {}

podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
# Longer than the application takes to end, and then the node's drain, which begins only after that and takes a second or two.
# A scale-down has as long to change the voters.
terminationGracePeriodSeconds: 60

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  # The socket, the key and the data belong to this group, so that an application of another user gets at the socket.
  # On OpenShift, set this and runAsUser to null, and it fills them in.
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
containerSecurityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }

# Two voters on one machine, or most of them in one zone, are lost together. Machines with a taint that the pods do not tolerate, such as
# a control plane or a cordoned one, do not count. So where fewer are left than there are pods, pods share a machine; a required
# podAntiAffinity in `affinity` keeps them pending instead.
topologySpread:
  # A machine without room does count, and can keep a pod pending. ScheduleAnyway never does, and may put two voters on one machine.
  hostname: DoNotSchedule
  # "": none. Set that with hostname: ScheduleAnyway where machines have no zone label, or the scheduler ignores both.
  zone: ScheduleAnyway

# Lets one pod be evicted at a time, whatever their number: that holds at every moment of a change of voters, which no number made of
# `replicas` would. The next drain waits until that pod is back. No limit below three pods: there none can be lost, and a budget that
# said so would keep machines from ever being drained.
podDisruptionBudget:
  enabled: true

networkPolicy:
  # Peers: UDP 7117 between these pods only. Admin port: Prometheus only. The application's own ports: open.
  enabled: true
  # Where Prometheus is, as in a NetworkPolicyPeer. Empty: nobody but kubelet gets to the admin port.
  prometheus:
    - namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: monitoring } }
  # More rules for what may come in.
  extraIngress: []

monitoring:
  # All three need the Prometheus operator's or Grafana's side to be there.
  podMonitor: { enabled: false, interval: 15s, labels: {} }
  prometheusRule: { enabled: false, labels: {} }
  dashboard: { enabled: false, labels: { grafana_dashboard: "1" } }
  # The label `job` that Prometheus gives the voters. Empty: what the PodMonitor makes it. Observers have it with `-observers`.
  job: ""
  # Where docs/alerts.md can be read in a browser. Each alert gets a runbook_url that leads to its section. Empty: none.
  runbookUrl: ""
