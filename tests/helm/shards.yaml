---
# Source: pgoutbox/templates/poddisruptionbudget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop-pgoutbox-0
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: shop
    app.kubernetes.io/version: "0.3.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: pgoutbox-0.3.0
    pgoutbox/shard: "0"
spec:
  maxUnavailable: 1
  # Pods that are unready during a broker outage must not block eviction.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: pgoutbox
      app.kubernetes.io/instance: shop
      pgoutbox/shard: "0"

---
# Source: pgoutbox/templates/poddisruptionbudget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop-pgoutbox-1
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: shop
    app.kubernetes.io/version: "0.3.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: pgoutbox-0.3.0
    pgoutbox/shard: "1"
spec:
  maxUnavailable: 1
  # Pods that are unready during a broker outage must not block eviction.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: pgoutbox
      app.kubernetes.io/instance: shop
      pgoutbox/shard: "1"

---
# Source: pgoutbox/templates/poddisruptionbudget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop-pgoutbox-2
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: shop
    app.kubernetes.io/version: "0.3.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: pgoutbox-0.3.0
    pgoutbox/shard: "2"
spec:
  maxUnavailable: 1
  # Pods that are unready during a broker outage must not block eviction.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: pgoutbox
      app.kubernetes.io/instance: shop
      pgoutbox/shard: "2"

---
# Source: pgoutbox/templates/configmap.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: shop-pgoutbox
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: shop
    app.kubernetes.io/version: "0.3.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: pgoutbox-0.3.0
data:
  pgoutbox.yaml: |
    http:
      listen: 0.0.0.0:7432
    sinks:
      events:
        kafka:
          brokers:
          - kafka.example.com:9092
    source:
      postgres:
        password: ${env:PGPASSWORD}
        slot: shop
        url: postgres://relay@db.example.com/shop?sslmode=verify-full

---
# Source: pgoutbox/templates/prometheus.yaml
# Headless Service: Prometheus scrapes every pod under one job, as the alert rules require.
apiVersion: v1
kind: Service
metadata:
  name: shop-pgoutbox
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: shop
    app.kubernetes.io/version: "0.3.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: pgoutbox-0.3.0
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: shop
  ports:
    - {name: http, port: 7432, targetPort: http}

---
# Source: pgoutbox/templates/deployment.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-pgoutbox-0
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: shop
    app.kubernetes.io/version: "0.3.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: pgoutbox-0.3.0
    pgoutbox/shard: "0"
spec:
  replicas: 2
  # A new pod must be ready, on standby, before an old pod stops.
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels:
      app.kubernetes.io/name: pgoutbox
      app.kubernetes.io/instance: shop
      pgoutbox/shard: "0"
  template:
    metadata:
      labels:
        app.kubernetes.io/name: pgoutbox
        app.kubernetes.io/instance: shop
        pgoutbox/shard: "0"
      annotations:
        # A configuration change triggers a rollout.
        checksum/config: 83db9ed8beab329a41876bd58d67814a2020eba79e1018d0cdddfd0b85daa7fc
    spec:
      # `grace_period`, and ten seconds to confirm and close.
      terminationGracePeriodSeconds: 35
      # Spread replicas across nodes where possible.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: pgoutbox
              app.kubernetes.io/instance: shop
              pgoutbox/shard: "0"
          matchLabelKeys: [pod-template-hash]
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      volumes:
        # Relative paths resolve in this directory, so `${file:ca.crt}` reads a key of the Secret.
        - name: config
          projected:
            sources:
              - configMap: {name: shop-pgoutbox}
              - secret: {name: shop}
      containers:
        - name: pgoutbox
          args: [run]
          image: pgoutbox:0.3.0
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            # Also applies to commands such as `kubectl exec … -- pgoutbox status`.
            - {name: PGOUTBOX_CONFIG, value: /etc/pgoutbox/pgoutbox.yaml}
            - {name: PGOUTBOX_SHARDS, value: "3"}
            - {name: PGOUTBOX_SHARD, value: "0"}
          volumeMounts:
            - {name: config, mountPath: /etc/pgoutbox, readOnly: true}
          envFrom:
            - secretRef: {name: shop}
          ports:
            - {name: http, containerPort: 7432}
          # Startup normally takes under a second; allow 60 s on a slow node.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 1
            failureThreshold: 60
          # Ready when streaming or on standby. The short period speeds up rollouts.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 1
          # Fails only if the relay's main loop stalls for 30 s, never because of PostgreSQL or a broker: a
          # restart would redeliver all unconfirmed events.
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
          resources:
            limits:
              memory: 128Mi
            requests:
              cpu: 50m
              memory: 32Mi

---
# Source: pgoutbox/templates/deployment.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-pgoutbox-1
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: shop
    app.kubernetes.io/version: "0.3.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: pgoutbox-0.3.0
    pgoutbox/shard: "1"
spec:
  replicas: 2
  # A new pod must be ready, on standby, before an old pod stops.
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels:
      app.kubernetes.io/name: pgoutbox
      app.kubernetes.io/instance: shop
      pgoutbox/shard: "1"
  template:
    metadata:
      labels:
        app.kubernetes.io/name: pgoutbox
        app.kubernetes.io/instance: shop
        pgoutbox/shard: "1"
      annotations:
        # A configuration change triggers a rollout.
        checksum/config: 83db9ed8beab329a41876bd58d67814a2020eba79e1018d0cdddfd0b85daa7fc
    spec:
      # `grace_period`, and ten seconds to confirm and close.
      terminationGracePeriodSeconds: 35
      # Spread replicas across nodes where possible.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: pgoutbox
              app.kubernetes.io/instance: shop
              pgoutbox/shard: "1"
          matchLabelKeys: [pod-template-hash]
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      volumes:
        # Relative paths resolve in this directory, so `${file:ca.crt}` reads a key of the Secret.
        - name: config
          projected:
            sources:
              - configMap: {name: shop-pgoutbox}
              - secret: {name: shop}
      containers:
        - name: pgoutbox
          args: [run]
          image: pgoutbox:0.3.0
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            # Also applies to commands such as `kubectl exec … -- pgoutbox status`.
            - {name: PGOUTBOX_CONFIG, value: /etc/pgoutbox/pgoutbox.yaml}
            - {name: PGOUTBOX_SHARDS, value: "3"}
            - {name: PGOUTBOX_SHARD, value: "1"}
          volumeMounts:
            - {name: config, mountPath: /etc/pgoutbox, readOnly: true}
          envFrom:
            - secretRef: {name: shop}
          ports:
            - {name: http, containerPort: 7433}
          # Startup normally takes under a second; allow 60 s on a slow node.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 1
            failureThreshold: 60
          # Ready when streaming or on standby. The short period speeds up rollouts.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 1
          # Fails only if the relay's main loop stalls for 30 s, never because of PostgreSQL or a broker: a
          # restart would redeliver all unconfirmed events.
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
          resources:
            limits:
              memory: 128Mi
            requests:
              cpu: 50m
              memory: 32Mi

---
# Source: pgoutbox/templates/deployment.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-pgoutbox-2
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: shop
    app.kubernetes.io/version: "0.3.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: pgoutbox-0.3.0
    pgoutbox/shard: "2"
spec:
  replicas: 2
  # A new pod must be ready, on standby, before an old pod stops.
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels:
      app.kubernetes.io/name: pgoutbox
      app.kubernetes.io/instance: shop
      pgoutbox/shard: "2"
  template:
    metadata:
      labels:
        app.kubernetes.io/name: pgoutbox
        app.kubernetes.io/instance: shop
        pgoutbox/shard: "2"
      annotations:
        # A configuration change triggers a rollout.
        checksum/config: 83db9ed8beab329a41876bd58d67814a2020eba79e1018d0cdddfd0b85daa7fc
    spec:
      # `grace_period`, and ten seconds to confirm and close.
      terminationGracePeriodSeconds: 35
      # Spread replicas across nodes where possible.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: pgoutbox
              app.kubernetes.io/instance: shop
              pgoutbox/shard: "2"
          matchLabelKeys: [pod-template-hash]
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      volumes:
        # Relative paths resolve in this directory, so `${file:ca.crt}` reads a key of the Secret.
        - name: config
          projected:
            sources:
              - configMap: {name: shop-pgoutbox}
              - secret: {name: shop}
      containers:
        - name: pgoutbox
          args: [run]
          image: pgoutbox:0.3.0
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            # Also applies to commands such as `kubectl exec … -- pgoutbox status`.
            - {name: PGOUTBOX_CONFIG, value: /etc/pgoutbox/pgoutbox.yaml}
            - {name: PGOUTBOX_SHARDS, value: "3"}
            - {name: PGOUTBOX_SHARD, value: "2"}
          volumeMounts:
            - {name: config, mountPath: /etc/pgoutbox, readOnly: true}
          envFrom:
            - secretRef: {name: shop}
          ports:
            - {name: http, containerPort: 7434}
          # Startup normally takes under a second; allow 60 s on a slow node.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 1
            failureThreshold: 60
          # Ready when streaming or on standby. The short period speeds up rollouts.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 1
          # Fails only if the relay's main loop stalls for 30 s, never because of PostgreSQL or a broker: a
          # restart would redeliver all unconfirmed events.
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
          resources:
            limits:
              memory: 128Mi
            requests:
              cpu: 50m
              memory: 32Mi

---
# Source: pgoutbox/templates/prometheus.yaml
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: shop-pgoutbox
  labels:
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/version: 0.3.0
    helm.sh/chart: pgoutbox-0.3.0
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: pgoutbox
      app.kubernetes.io/instance: shop
  endpoints:
    - port: http
---
# Source: pgoutbox/templates/jobs.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: shop-pgoutbox-drop
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  pgoutbox.yaml: |
    http:
      listen: 0.0.0.0:7432
    sinks:
      events:
        kafka:
          brokers:
          - kafka.example.com:9092
    source:
      postgres:
        password: ${env:PGPASSWORD}
        slot: shop
        url: postgres://relay@db.example.com/shop?sslmode=verify-full

---
# Source: pgoutbox/templates/jobs.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: shop-pgoutbox-init
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  pgoutbox.yaml: |
    http:
      listen: 0.0.0.0:7432
    sinks:
      events:
        kafka:
          brokers:
          - kafka.example.com:9092
    source:
      postgres:
        password: ${env:PGPASSWORD}
        slot: shop
        url: postgres://relay@db.example.com/shop?sslmode=verify-full

---
# Source: pgoutbox/templates/jobs.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: shop-pgoutbox-reshard
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "-3"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  pgoutbox.yaml: |
    http:
      listen: 0.0.0.0:7432
    sinks:
      events:
        kafka:
          brokers:
          - kafka.example.com:9092
    source:
      postgres:
        password: ${env:PGPASSWORD}
        slot: shop
        url: postgres://relay@db.example.com/shop?sslmode=verify-full

---
# Source: pgoutbox/templates/jobs.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: shop-pgoutbox-drop
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  template:
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      volumes:
        # Relative paths resolve in this directory, so `${file:ca.crt}` reads a key of the Secret.
        - name: config
          projected:
            sources:
              - configMap: {name: shop-pgoutbox-drop}
              - secret: {name: shop}
      containers:
        - name: drop
          args: ["drop","--url","$(ADMIN_URL)"]
          image: pgoutbox:0.3.0
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            # Also applies to commands such as `kubectl exec … -- pgoutbox status`.
            - {name: PGOUTBOX_CONFIG, value: /etc/pgoutbox/pgoutbox.yaml}
            - {name: PGOUTBOX_SHARDS, value: "3"}
          volumeMounts:
            - {name: config, mountPath: /etc/pgoutbox, readOnly: true}
          envFrom:
            - secretRef: {name: shop}
            - secretRef: {name: shop-admin}

---
# Source: pgoutbox/templates/jobs.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: shop-pgoutbox-init
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  template:
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      volumes:
        # Relative paths resolve in this directory, so `${file:ca.crt}` reads a key of the Secret.
        - name: config
          projected:
            sources:
              - configMap: {name: shop-pgoutbox-init}
              - secret: {name: shop}
      containers:
        - name: init
          args: ["init","--url","$(ADMIN_URL)"]
          image: pgoutbox:0.3.0
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            # Also applies to commands such as `kubectl exec … -- pgoutbox status`.
            - {name: PGOUTBOX_CONFIG, value: /etc/pgoutbox/pgoutbox.yaml}
            - {name: PGOUTBOX_SHARDS, value: "3"}
          volumeMounts:
            - {name: config, mountPath: /etc/pgoutbox, readOnly: true}
          envFrom:
            - secretRef: {name: shop}
            - secretRef: {name: shop-admin}

---
# Source: pgoutbox/templates/jobs.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: shop-pgoutbox-reshard
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "-2"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  template:
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      volumes:
        # Relative paths resolve in this directory, so `${file:ca.crt}` reads a key of the Secret.
        - name: config
          projected:
            sources:
              - configMap: {name: shop-pgoutbox-reshard}
              - secret: {name: shop}
      containers:
        - name: reshard
          args: ["reshard","--to","3","--url","$(ADMIN_URL)"]
          image: pgoutbox:0.3.0
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            # Also applies to commands such as `kubectl exec … -- pgoutbox status`.
            - {name: PGOUTBOX_CONFIG, value: /etc/pgoutbox/pgoutbox.yaml}
            - {name: PGOUTBOX_SHARDS, value: "3"}
          volumeMounts:
            - {name: config, mountPath: /etc/pgoutbox, readOnly: true}
          envFrom:
            - secretRef: {name: shop}
            - secretRef: {name: shop-admin}

