---
# Source: pgoutbox/templates/poddisruptionbudget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop-pgoutbox
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: shop
    app.kubernetes.io/version: "0.3.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: pgoutbox-0.3.0
spec:
  maxUnavailable: 1
  # Pods that are unready during a broker outage must not block eviction.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: pgoutbox
      app.kubernetes.io/instance: shop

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
        slot: pgoutbox
        url: postgres://relay@db.example.com/shop?sslmode=verify-full

---
# Source: pgoutbox/templates/deployment.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-pgoutbox
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: shop
    app.kubernetes.io/version: "0.3.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: pgoutbox-0.3.0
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
  template:
    metadata:
      labels:
        app.kubernetes.io/name: pgoutbox
        app.kubernetes.io/instance: shop
      annotations:
        # A configuration change triggers a rollout.
        checksum/config: 91986db4a8c6dc4e69c30168258021a1cbb205089257668d6a7ba2bc020051d8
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
              - secret: {name: pgoutbox}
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
          volumeMounts:
            - {name: config, mountPath: /etc/pgoutbox, readOnly: true}
          envFrom:
            - secretRef: {name: pgoutbox}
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
