apiVersion: v1
data:
  observer.toml: "[access]\n\n  [[access.rules]]\n    allow = \"write\"\n    anyone = true\n    orgs = [\"*\"]\n\n  [[access.rules]]\n    admin = true\n    allow = \"write\"\n    gid = 65531.0\n    orgs = [\"*\"]\n    uid = 65532.0\n\n[admin]\n  listen = \"[::]:9464\"\n\n[cluster]\n  [cluster.tls]\n    ca = \"/etc/outrigger/identity/ca.crt\"\n    cert = \"/etc/outrigger/identity/tls.crt\"\n    key = \"/etc/outrigger/identity/tls.key\"\n\n[node]\n  data_dir = \"/var/lib/outrigger\"\n\n[peer]\n  listen = \"[::]:7117\"\n  seeds = [\"app-outrigger-peers:7117\", \"app-outrigger-0.app-outrigger-peers:7117\", \"app-outrigger-1.app-outrigger-peers:7117\", \"app-outrigger-2.app-outrigger-peers:7117\"]\n\n[socket]\n  mode = \"0660\"\n  path = \"/run/outrigger/outrigger.sock\"\n"
  outrigger.toml: "[access]\n\n  [[access.rules]]\n    allow = \"write\"\n    anyone = true\n    orgs = [\"*\"]\n\n  [[access.rules]]\n    admin = true\n    allow = \"write\"\n    gid = 65532.0\n    orgs = [\"*\"]\n    uid = 65532.0\n\n[admin]\n  listen = \"[::]:9464\"\n\n[cluster]\n  [cluster.tls]\n    ca = \"/etc/outrigger/identity/ca.crt\"\n    cert = \"/etc/outrigger/identity/tls.crt\"\n    key = \"/etc/outrigger/identity/tls.key\"\n\n[node]\n  data_dir = \"/var/lib/outrigger\"\n\n[peer]\n  listen = \"[::]:7117\"\n  seeds = [\"app-outrigger-peers:7117\", \"app-outrigger-0.app-outrigger-peers:7117\", \"app-outrigger-1.app-outrigger-peers:7117\", \"app-outrigger-2.app-outrigger-peers:7117\"]\n\n[socket]\n  mode = \"0660\"\n  path = \"/run/outrigger/outrigger.sock\"\n"
kind: ConfigMap
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: app-outrigger
  name: app-outrigger
  namespace: prod
---
apiVersion: v1
data:
  id: app-outrigger
  initialReplicas: '3'
  voters: app-outrigger-0,app-outrigger-1,app-outrigger-2
immutable: true
kind: ConfigMap
metadata:
  annotations:
    helm.sh/resource-policy: keep
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: app-outrigger
  name: app-outrigger-founding
  namespace: prod
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: app-outrigger
  name: app-outrigger
  namespace: prod
spec:
  ingress:
  - from:
    - podSelector:
        matchLabels:
          app.kubernetes.io/instance: app
          app.kubernetes.io/name: outrigger
          outrigger/cluster: app-outrigger
    - podSelector:
        matchLabels:
          outrigger/observer-of: app-outrigger
    - podSelector:
        matchLabels:
          outrigger/test-of: app-outrigger
    ports:
    - port: 7117
      protocol: UDP
  - from:
    - podSelector:
        matchLabels:
          outrigger/test-of: app-outrigger
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: monitoring
    ports:
    - port: 9464
      protocol: TCP
  podSelector:
    matchLabels:
      app.kubernetes.io/instance: app
      app.kubernetes.io/name: outrigger
      outrigger/cluster: app-outrigger
  policyTypes:
  - Ingress
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: app-outrigger
  name: app-outrigger
  namespace: prod
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/instance: app
      app.kubernetes.io/name: outrigger
      outrigger/cluster: app-outrigger
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: app-outrigger
  name: app-outrigger-nodes
  namespace: prod
rules:
- apiGroups:
  - apps
  resourceNames:
  - app-outrigger
  resources:
  - statefulsets/scale
  verbs:
  - get
- apiGroups:
  - ''
  resourceNames:
  - app-outrigger-0
  - app-outrigger-1
  - app-outrigger-2
  resources:
  - pods
  verbs:
  - get
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: app-outrigger
  name: app-outrigger-nodes
  namespace: prod
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: app-outrigger-nodes
subjects:
- kind: ServiceAccount
  name: app-outrigger
  namespace: prod
- kind: ServiceAccount
  name: app-outrigger-observer
  namespace: prod
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: app-outrigger
  name: app-outrigger-peers
  namespace: prod
spec:
  clusterIP: None
  ports:
  - name: peer
    port: 7117
    protocol: UDP
    targetPort: 7117
  - name: admin
    port: 9464
    protocol: TCP
    targetPort: 9464
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/instance: app
    app.kubernetes.io/name: outrigger
    outrigger/cluster: app-outrigger
---
apiVersion: v1
automountServiceAccountToken: false
kind: ServiceAccount
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: app-outrigger
  name: app-outrigger
  namespace: prod
---
apiVersion: v1
automountServiceAccountToken: false
kind: ServiceAccount
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: app-outrigger
  name: app-outrigger-observer
  namespace: prod
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  labels:
    app.kubernetes.io/instance: app
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: outrigger
    app.kubernetes.io/version: 0.6.0
    helm.sh/chart: outrigger-0.6.0
    outrigger/cluster: app-outrigger
  name: app-outrigger
  namespace: prod
spec:
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  podManagementPolicy: Parallel
  replicas: 3
  selector:
    matchLabels:
      app.kubernetes.io/instance: app
      app.kubernetes.io/name: outrigger
      outrigger/cluster: app-outrigger
  serviceName: app-outrigger-peers
  template:
    metadata:
      annotations:
        outrigger/config-sha256: af302ae0247da5a88608c44d509946c3f124f03d99077ab396267767669fd851
      labels:
        app.kubernetes.io/instance: app
        app.kubernetes.io/name: outrigger
        outrigger/cluster: app-outrigger
    spec:
      automountServiceAccountToken: false
      containers:
      - args:
        - serve
        - --config=/etc/outrigger/config/outrigger.toml
        - --log-format=json
        - --log-level=info
        env:
        - name: OUTRIGGER__NODE__NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: OUTRIGGER__CLUSTER__ID
          valueFrom:
            configMapKeyRef:
              key: id
              name: app-outrigger-founding
        - name: OUTRIGGER__CLUSTER__VOTERS
          valueFrom:
            configMapKeyRef:
              key: voters
              name: app-outrigger-founding
        - name: OUTRIGGER_STATEFUL_SET
          value: app-outrigger
        - name: POD_IP
          valueFrom:
            fieldRef:
              fieldPath: status.podIP
        - name: HOST_IP
          valueFrom:
            fieldRef:
              fieldPath: status.hostIP
        - name: OUTRIGGER_SOCKET
          value: /run/outrigger/outrigger.sock
        image: outrigger:0.6.0
        imagePullPolicy: IfNotPresent
        livenessProbe:
          exec:
            command:
            - /usr/bin/outrigger
            - health
            - --admin=127.0.0.1:9464
            - --live
          failureThreshold: 6
          periodSeconds: 10
          timeoutSeconds: 10
        name: outrigger
        ports:
        - containerPort: 7117
          name: peer
          protocol: UDP
        - containerPort: 9464
          name: admin
          protocol: TCP
        readinessProbe:
          failureThreshold: 2
          httpGet:
            path: /readyz
            port: admin
          periodSeconds: 3
          timeoutSeconds: 3
        resources:
          limits:
            memory: 1Gi
          requests:
            cpu: 100m
            memory: 128Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        startupProbe:
          exec:
            command:
            - /usr/bin/outrigger
            - health
            - --admin=127.0.0.1:9464
            - --live
          failureThreshold: 600
          periodSeconds: 1
          timeoutSeconds: 10
        terminationMessagePolicy: FallbackToLogsOnError
        volumeMounts:
        - mountPath: /run/outrigger
          name: outrigger-socket
        - mountPath: /var/lib/outrigger
          name: outrigger-data
        - mountPath: /etc/outrigger/config
          name: outrigger-config
          readOnly: true
        - mountPath: /etc/outrigger/identity
          name: outrigger-identity
          readOnly: true
        - mountPath: /var/run/secrets/kubernetes.io/serviceaccount
          name: outrigger-api
          readOnly: true
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: app-outrigger
      terminationGracePeriodSeconds: 60
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/instance: app
            app.kubernetes.io/name: outrigger
            outrigger/cluster: app-outrigger
        maxSkew: 1
        nodeTaintsPolicy: Honor
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: DoNotSchedule
      - labelSelector:
          matchLabels:
            app.kubernetes.io/instance: app
            app.kubernetes.io/name: outrigger
            outrigger/cluster: app-outrigger
        maxSkew: 1
        nodeTaintsPolicy: Honor
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: ScheduleAnyway
      volumes:
      - emptyDir:
          medium: Memory
          sizeLimit: 1Mi
        name: outrigger-socket
      - configMap:
          name: app-outrigger
        name: outrigger-config
      - csi:
          driver: csi.cert-manager.io
          readOnly: true
          volumeAttributes:
            csi.cert-manager.io/common-name: ${POD_NAME}
            csi.cert-manager.io/dns-names: ${POD_NAME}
            csi.cert-manager.io/duration: 2160h
            csi.cert-manager.io/fs-group: '65532'
            csi.cert-manager.io/issuer-group: cert-manager.io
            csi.cert-manager.io/issuer-kind: Issuer
            csi.cert-manager.io/issuer-name: outrigger-ca
            csi.cert-manager.io/key-encoding: PKCS8
            csi.cert-manager.io/key-usages: digital signature,server auth,client auth
        name: outrigger-identity
      - name: outrigger-api
        projected:
          sources:
          - serviceAccountToken:
              expirationSeconds: 3607
              path: token
          - configMap:
              items:
              - key: ca.crt
                path: ca.crt
              name: kube-root-ca.crt
          - downwardAPI:
              items:
              - fieldRef:
                  apiVersion: v1
                  fieldPath: metadata.namespace
                path: namespace
  volumeClaimTemplates:
  - metadata:
      name: outrigger-data
    spec:
      accessModes:
      - ReadWriteOnce
      resources:
        requests:
          storage: 8Gi
---
apiVersion: v1
kind: Pod
metadata:
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
  labels:
    app.kubernetes.io/component: test
    outrigger/test-of: app-outrigger
  name: app-outrigger-health
  namespace: prod
spec:
  automountServiceAccountToken: false
  containers:
  - args:
    - cluster
    - check
    - --admin-port=9464
    - --within=120s
    env:
    - name: OUTRIGGER_SOCKET
      value: /run/outrigger/outrigger.sock
    image: outrigger:0.6.0
    imagePullPolicy: IfNotPresent
    name: check
    resources:
      limits:
        memory: 1Gi
      requests:
        cpu: 100m
        memory: 128Mi
    securityContext:
      allowPrivilegeEscalation: false
      capabilities:
        drop:
        - ALL
      readOnlyRootFilesystem: true
    terminationMessagePolicy: FallbackToLogsOnError
    volumeMounts:
    - mountPath: /run/outrigger
      name: outrigger-socket
  enableServiceLinks: false
  initContainers:
  - args:
    - serve
    - --config=/etc/outrigger/config/observer.toml
    - --log-format=json
    - --log-level=error
    env:
    - name: OUTRIGGER__NODE__NAME
      valueFrom:
        fieldRef:
          fieldPath: metadata.name
    - name: OUTRIGGER__CLUSTER__ID
      valueFrom:
        configMapKeyRef:
          key: id
          name: app-outrigger-founding
    - name: OUTRIGGER__CLUSTER__VOTERS
      valueFrom:
        configMapKeyRef:
          key: voters
          name: app-outrigger-founding
    - name: OUTRIGGER_STATEFUL_SET
      value: app-outrigger
    - name: POD_IP
      valueFrom:
        fieldRef:
          fieldPath: status.podIP
    - name: HOST_IP
      valueFrom:
        fieldRef:
          fieldPath: status.hostIP
    - name: OUTRIGGER_SOCKET
      value: /run/outrigger/outrigger.sock
    - name: OUTRIGGER_EMPTY_DIR_LIMIT
      value: 1GiB
    - name: OUTRIGGER__ACCESS__RULES
      value: '[]'
    image: outrigger:0.6.0
    imagePullPolicy: IfNotPresent
    livenessProbe:
      exec:
        command:
        - /usr/bin/outrigger
        - health
        - --admin=127.0.0.1:9464
        - --live
      failureThreshold: 6
      periodSeconds: 10
      timeoutSeconds: 10
    name: outrigger
    ports:
    - containerPort: 7117
      name: outrigger-peer
      protocol: UDP
    - containerPort: 9464
      name: outrigger-admin
      protocol: TCP
    readinessProbe:
      failureThreshold: 2
      httpGet:
        path: /readyz
        port: outrigger-admin
      periodSeconds: 3
      timeoutSeconds: 3
    resources:
      limits:
        ephemeral-storage: 1Gi
        memory: 1Gi
      requests:
        cpu: 100m
        ephemeral-storage: 1Gi
        memory: 128Mi
    restartPolicy: Always
    securityContext:
      allowPrivilegeEscalation: false
      capabilities:
        drop:
        - ALL
      readOnlyRootFilesystem: true
      runAsGroup: 65531
      runAsNonRoot: true
      runAsUser: 65532
      seccompProfile:
        type: RuntimeDefault
    startupProbe:
      exec:
        command:
        - /usr/bin/outrigger
        - health
        - --admin=127.0.0.1:9464
        - --live
      failureThreshold: 600
      periodSeconds: 1
      timeoutSeconds: 10
    terminationMessagePolicy: FallbackToLogsOnError
    volumeMounts:
    - mountPath: /run/outrigger
      name: outrigger-socket
    - mountPath: /var/lib/outrigger
      name: outrigger-data
    - mountPath: /etc/outrigger/config
      name: outrigger-config
      readOnly: true
    - mountPath: /etc/outrigger/identity
      name: outrigger-identity
      readOnly: true
    - mountPath: /var/run/secrets/kubernetes.io/serviceaccount
      name: outrigger-api
      readOnly: true
  restartPolicy: Never
  securityContext:
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    runAsGroup: 65532
    runAsNonRoot: true
    runAsUser: 65532
    seccompProfile:
      type: RuntimeDefault
  serviceAccountName: app-outrigger-observer
  terminationGracePeriodSeconds: 60
  volumes:
  - emptyDir:
      medium: Memory
      sizeLimit: 1Mi
    name: outrigger-socket
  - configMap:
      name: app-outrigger
    name: outrigger-config
  - csi:
      driver: csi.cert-manager.io
      readOnly: true
      volumeAttributes:
        csi.cert-manager.io/common-name: ${POD_NAME}
        csi.cert-manager.io/dns-names: ${POD_NAME}
        csi.cert-manager.io/duration: 2160h
        csi.cert-manager.io/fs-group: '65532'
        csi.cert-manager.io/issuer-group: cert-manager.io
        csi.cert-manager.io/issuer-kind: Issuer
        csi.cert-manager.io/issuer-name: outrigger-ca
        csi.cert-manager.io/key-encoding: PKCS8
        csi.cert-manager.io/key-usages: digital signature,server auth,client auth
    name: outrigger-identity
  - name: outrigger-api
    projected:
      sources:
      - serviceAccountToken:
          expirationSeconds: 3607
          path: token
      - configMap:
          items:
          - key: ca.crt
            path: ca.crt
          name: kube-root-ca.crt
      - downwardAPI:
          items:
          - fieldRef:
              apiVersion: v1
              fieldPath: metadata.namespace
            path: namespace
  - emptyDir:
      sizeLimit: 1Gi
    name: outrigger-data
