{{/*
Everything that a pod needs for Outrigger, for this chart's StatefulSet and for one of one's own. There, with this chart as a
dependency and `workload: {create: false, name: NAME}` among its values:

  spec:
    serviceName: {{ include "outrigger.serviceName" .Subcharts.outrigger }}
    podManagementPolicy: Parallel
    template:
      metadata:
        labels: {{- include "outrigger.podLabels" .Subcharts.outrigger | nindent 8 }}
        annotations: {{- include "outrigger.podAnnotations" .Subcharts.outrigger | nindent 8 }}
      spec:
        {{- include "outrigger.podSpec" .Subcharts.outrigger | nindent 6 }}
        initContainers: {{- include "outrigger.sidecar" .Subcharts.outrigger | nindent 8 }}
        containers:
          - name: app
            securityContext: {{- include "outrigger.applicationSecurityContext" .Subcharts.outrigger | nindent 14 }}
            env: {{- include "outrigger.applicationEnv" .Subcharts.outrigger | nindent 12 }}
            volumeMounts: {{- include "outrigger.applicationVolumeMounts" .Subcharts.outrigger | nindent 12 }}
        volumes: {{- include "outrigger.volumes" .Subcharts.outrigger | nindent 8 }}
    volumeClaimTemplates: {{- include "outrigger.volumeClaimTemplates" .Subcharts.outrigger | nindent 4 }}

Pods are started in parallel: none is ready before a majority is there. For Deployments, Jobs and DaemonSets see _observer.tpl.
*/}}

{{/* For initContainers, first in the list: the native sidecar, and what follows it. */}}
{{- define "outrigger.sidecar" -}}
{{- include "outrigger.applyPreset" . -}}
{{ include "outrigger.node" . }}
  restartPolicy: Always
{{- include "outrigger.join" . }}
{{- end -}}

{{/* The container of a node, voter or observer. */}}
{{- define "outrigger.node" -}}
{{- /* An observer's pod is anybody's, and may have a port named admin. */ -}}
{{- $prefix := empty .IsObserver | ternary "" "outrigger-" -}}
{{- $founding := include "outrigger.nameForPods" (list . "ConfigMap" (include "outrigger.foundingName" .)) -}}
- name: outrigger
  image: {{ include "outrigger.image" . }}
  imagePullPolicy: {{ .Values.image.pullPolicy }}
  args:
    - serve
    - --config=/etc/outrigger/config/{{ empty .IsObserver | ternary "outrigger" "observer" }}.toml
    - --log-format={{ .Values.log.format }}
    - --log-level={{ .Values.log.level }}
  env:
    - name: OUTRIGGER__NODE__NAME
      valueFrom: { fieldRef: { fieldPath: metadata.name } }
    - name: OUTRIGGER__CLUSTER__ID
      valueFrom: { configMapKeyRef: { name: {{ $founding }}, key: id } }
    - name: OUTRIGGER__CLUSTER__VOTERS
      valueFrom: { configMapKeyRef: { name: {{ $founding }}, key: voters } }
    {{- /* By this an observer knows that it must take no vote. */}}
    {{- if or .IsObserver (include "outrigger.readsApi" .) }}
    - { name: OUTRIGGER_STATEFUL_SET, value: {{ include "outrigger.workloadName" . | quote }} }
    {{- end }}
    # What the node tells its peers to dial; they hear of another one when the pod is started elsewhere.
    - name: POD_IP
      valueFrom: { fieldRef: { fieldPath: status.podIP } }
    # The same address means hostNetwork. The node then refuses to open its port to clients without a token.
    - name: HOST_IP
      valueFrom: { fieldRef: { fieldPath: status.hostIP } }
    - name: OUTRIGGER_SOCKET
      value: /run/outrigger/outrigger.sock
    {{- with (.Values.backup).endpoint }}
    - { name: AWS_ENDPOINT_URL_S3, value: {{ quote . }} }
    {{- end }}
    {{- with (.Values.backup).region }}
    - { name: AWS_REGION, value: {{ quote . }} }
    {{- end }}
    {{- if (.Values.backup).keySecret }}
    # Here, so that `kubectl exec … outrigger restore` finds it too.
    - { name: OUTRIGGER__BACKUP__KEY_FILE, value: /etc/outrigger/backup/backup.key }
    {{- end }}
    {{- /* Not node.disk_max itself, which earlier images refuse. */}}
    {{- $limit := include "outrigger.emptyDirLimit" . }}
    {{- if and $limit (not (include "outrigger.hasVariable" (list .Values.sidecar.env "OUTRIGGER_EMPTY_DIR_LIMIT"))) }}
    - { name: OUTRIGGER_EMPTY_DIR_LIMIT, value: {{ quote $limit }} }
    {{- end }}
    {{- with .Values.sidecar.env }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- with (.Values.backup).credentialsSecret }}
  envFrom:
    - secretRef: { name: {{ quote . }} }
  {{- end }}
  ports:
    - { name: {{ $prefix }}peer, containerPort: 7117, protocol: UDP }
    - { name: {{ $prefix }}admin, containerPort: 9464, protocol: TCP }
  # The containers after this one wait for it. The journal is replayed before the port opens, hence the patience.
  # This probe and that of liveness run a command, because Istio sends HTTP probes to its own container, which may start later.
  startupProbe:
    exec: { command: [/usr/bin/outrigger, health, "--admin=127.0.0.1:9464"{{ if ne .Values.sidecar.startApplicationWhen "ready" }}, --live{{ end }}] }
    periodSeconds: 1
    timeoutSeconds: 10
    {{- /* A restart would have a new cluster read all its backups again: a day for that. */}}
    failureThreshold: {{ and (.Values.backup).restoreIfNew (eq .Values.sidecar.startApplicationWhen "ready") | empty | ternary 600 86400 }}
  readinessProbe:
    httpGet: { path: {{ empty .Values.sidecar.readyWithoutQuorum | ternary "/readyz" "/livez?socket" | quote }}, port: {{ $prefix }}admin }
    periodSeconds: 3
    timeoutSeconds: 3
    failureThreshold: 2
  # Both doors: a process whose socket nobody gets in by is of no use to the application. Errors are answers, so that a node
  # without a quorum, or with more clients than it takes, is left alone.
  livenessProbe:
    exec: { command: [/usr/bin/outrigger, health, "--admin=127.0.0.1:9464", --live] }
    periodSeconds: 10
    timeoutSeconds: 10
    failureThreshold: 6
  # So `kubectl describe pod` shows why a node has refused to start.
  terminationMessagePolicy: FallbackToLogsOnError
  resources: {{- toYaml .Values.sidecar.resources | nindent 4 }}
  securityContext: {{- toYaml .Values.containerSecurityContext | nindent 4 }}
  volumeMounts:
    - { name: outrigger-socket, mountPath: /run/outrigger }
    - { name: {{ include "outrigger.dataVolumeName" . }}, mountPath: /var/lib/outrigger }
    - { name: outrigger-config, mountPath: /etc/outrigger/config, readOnly: true }
    - { name: outrigger-identity, mountPath: /etc/outrigger/identity, readOnly: true }
    {{- if include "outrigger.readsApi" . }}
    - { name: outrigger-api, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
    {{- end }}
    {{- if (.Values.redisService).tlsSecret }}
    - { name: outrigger-tls, mountPath: /etc/outrigger/tls, readOnly: true }
    {{- end }}
    {{- if (.Values.access).tokensSecret }}
    - { name: outrigger-tokens, mountPath: /etc/outrigger/tokens, readOnly: true }
    {{- end }}
    {{- if (.Values.backup).keySecret }}
    - { name: outrigger-backup-key, mountPath: /etc/outrigger/backup, readOnly: true }
    {{- end }}
    {{- with .Values.sidecar.volumeMounts }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end -}}

{{- define "outrigger.podLabels" -}}
{{ include "outrigger.selectorLabels" . }}
{{- end -}}

{{/* A changed configuration starts the pods anew, one after the other. */}}
{{- define "outrigger.podAnnotations" -}}
{{- include "outrigger.applyPreset" . -}}
outrigger/config-sha256: {{ include "outrigger.toml" . | sha256sum }}
{{- end -}}

{{- define "outrigger.evictionKey" -}}
cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes
{{- end -}}

{{/*
The cluster autoscaler removes no machine with an emptyDir on disk, unless this annotation names it. Takes the user's annotations and the
names of the chart's volumes. Renders those annotations, with the names added to any list that they have.
*/}}
{{- define "outrigger.withEvictableVolumes" -}}
{{- $annotations := merge dict (first . | default dict) -}}
{{- $key := include "outrigger.evictionKey" . -}}
{{- with concat (get $annotations $key | splitList ",") (rest .) | compact | uniq -}}
{{- $_ := set $annotations $key (join "," .) -}}
{{- end -}}
{{- with $annotations }}{{ toYaml . }}{{ end -}}
{{- end -}}

{{/* Lines of a pod's spec. */}}
{{- define "outrigger.podSpec" -}}
serviceAccountName: {{ include "outrigger.serviceAccountName" . }}
automountServiceAccountToken: false
# Links to Services come as variables by the Services' names, and one could look like Outrigger's configuration.
enableServiceLinks: false
terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
topologySpreadConstraints:
  {{- range $key, $when := dict "kubernetes.io/hostname" .Values.topologySpread.hostname "topology.kubernetes.io/zone" .Values.topologySpread.zone }}
  {{- if $when }}
  - maxSkew: 1
    topologyKey: {{ $key }}
    whenUnsatisfiable: {{ $when }}
    nodeTaintsPolicy: Honor
    labelSelector:
      matchLabels: {{- include "outrigger.selectorLabels" $ | nindent 8 }}
  {{- end }}
  {{- end }}
{{- end -}}

{{- define "outrigger.applicationEnv" -}}
{{- include "outrigger.applyPreset" . -}}
- name: OUTRIGGER_SOCKET
  value: /run/outrigger/outrigger.sock
{{- if and .Values.redisPort (dig "enabled" true (.Values.redisUrl | default dict)) }}
{{ include "outrigger.redisUrlEnv" . }}
{{- end }}
{{- end -}}

{{- define "outrigger.applicationVolumeMounts" -}}
- { name: outrigger-socket, mountPath: /run/outrigger }
{{- end -}}

{{- define "outrigger.dataVolumeName" -}}
outrigger-data
{{- end -}}

{{- define "outrigger.volumes" -}}
{{- include "outrigger.applyPreset" . -}}
- name: outrigger-socket
  emptyDir: { medium: Memory, sizeLimit: 1Mi }
- name: outrigger-config
  configMap: { name: {{ include "outrigger.fullname" . }} }
- name: outrigger-identity
  {{- if eq .Values.identity.type "certManager" }}
  # A certificate for this pod's name, renewed in place; Outrigger reads it again as it changes.
  csi:
    driver: csi.cert-manager.io
    readOnly: true
    volumeAttributes:
      csi.cert-manager.io/issuer-name: {{ required "identity.certManager.issuerName: got nothing, want an issuer's name" .Values.identity.certManager.issuerName }}
      csi.cert-manager.io/issuer-kind: {{ .Values.identity.certManager.issuerKind }}
      csi.cert-manager.io/issuer-group: {{ .Values.identity.certManager.issuerGroup }}
      csi.cert-manager.io/common-name: ${POD_NAME}
      csi.cert-manager.io/dns-names: ${POD_NAME}
      csi.cert-manager.io/duration: {{ .Values.identity.certManager.duration }}
      csi.cert-manager.io/key-usages: digital signature,server auth,client auth
      csi.cert-manager.io/key-encoding: PKCS8
      csi.cert-manager.io/fs-group: {{ required "podSecurityContext.fsGroup: got nothing, want a number: cert-manager's driver has to know it" .Values.podSecurityContext.fsGroup | quote }}
  {{- else }}
  # 0440
  secret: { secretName: {{ or .Values.identity.secret.existingName (include "outrigger.nameForPods" (list . "Secret" (include "outrigger.secretName" .))) }}, defaultMode: 288 }
  {{- end }}
{{- if include "outrigger.readsApi" . }}
# What Kubernetes would mount into every container, for the node's alone.
- name: outrigger-api
  projected:
    sources:
      # The API server extends tokens of exactly this age. The kubelet renews none in a pod that is ending.
      - serviceAccountToken: { path: token, expirationSeconds: 3607 }
      - configMap: { name: kube-root-ca.crt, items: [{ key: ca.crt, path: ca.crt }] }
      - downwardAPI: { items: [{ path: namespace, fieldRef: { apiVersion: v1, fieldPath: metadata.namespace } }] }
{{- end }}
{{- with (.Values.redisService).tlsSecret }}
- name: outrigger-tls
  secret: { secretName: {{ quote . }}, defaultMode: 288 }
{{- end }}
{{- with (.Values.access).tokensSecret }}
- name: outrigger-tokens
  secret: { secretName: {{ quote . }}, defaultMode: 288 }
{{- end }}
{{- with (.Values.backup).keySecret }}
- name: outrigger-backup-key
  secret: { secretName: {{ quote . }}, defaultMode: 288 }
{{- end }}
{{- if not .Values.persistence.enabled }}
- name: {{ include "outrigger.dataVolumeName" . }}
  emptyDir: {{ with .Values.persistence.emptyDirSizeLimit }}{ sizeLimit: {{ . }} }{{ else }}{}{{ end }}
{{- end }}
{{- end -}}

{{- define "outrigger.volumeClaimTemplates" -}}
{{- if .Values.persistence.enabled -}}
- metadata:
    name: {{ include "outrigger.dataVolumeName" . }}
    {{- with .Values.persistence.annotations }}
    annotations: {{- toYaml . | nindent 6 }}
    {{- end }}
  spec:
    accessModes: {{- toYaml .Values.persistence.accessModes | nindent 6 }}
    {{- with .Values.persistence.storageClassName }}
    storageClassName: {{ . }}
    {{- end }}
    resources: { requests: { storage: {{ .Values.persistence.size }} } }
{{- else -}}
[]
{{- end -}}
{{- end -}}
