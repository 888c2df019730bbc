---
# Source: pgoutbox/templates/poddisruptionbudget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop-pgoutbox
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-0.10.0"
spec:
  maxUnavailable: 1
  # Pods that are unready during a broker outage must not block eviction.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: pgoutbox
      app.kubernetes.io/instance: "shop"

---
# Source: pgoutbox/templates/secret.yaml
apiVersion: v1
kind: Secret
metadata:
  name: shop-pgoutbox-config-ca25ca7a5a
  labels:
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/version: 0.10.0
    helm.sh/chart: pgoutbox-0.10.0
    pgoutbox/config-of: shop-pgoutbox
  annotations:
    argocd.argoproj.io/compare-options: IgnoreExtraneous
    argocd.argoproj.io/sync-options: Prune=false
    helm.sh/resource-policy: keep
    kustomize.toolkit.fluxcd.io/prune: disabled
type: Opaque
immutable: true
data:
  pgoutbox.yaml: "c291cmNlOiB7cG9zdGdyZXM6IHt1cmw6IHBvc3RncmVzOi8vcmVsYXlAZGIuZXhhbXBsZS5jb20vc2hvcCwgc2xvdDogc2hvcH19CnNpbmtzOiB7a2Fma2E6IHtrYWZrYToge2Jyb2tlcnM6ICJrYWZrYS5leGFtcGxlLmNvbTo5MDkyIn19fQpodHRwOgogIHRsczoge2NlcnRfZmlsZTogdGxzLmNydCwga2V5X2ZpbGU6IHRscy5rZXl9Cg=="

---
# Source: pgoutbox/templates/prometheus.yaml
# Headless Service: Prometheus scrapes every pod under one job, as the alert rules require.
apiVersion: v1
kind: Service
metadata:
  name: shop-pgoutbox
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-0.10.0"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
  ports:
    - {name: http, port: 7432, targetPort: http}

---
# Source: pgoutbox/templates/service.yaml
apiVersion: v1
kind: Service
metadata:
  name: shop-pgoutbox-console
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-0.10.0"
spec:
  # The web UI previews a resend of old events (docs/resend.md) before it starts one. Both requests
  # must reach the same pod, because only that pod has the plan.
  sessionAffinity: ClientIP
  # A halted relay is not ready, and its web UI says why.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
  ports:
    # The ServiceMonitor would scrape each pod twice if this port were named `http` too.
    - {name: console, port: 7432, targetPort: http}

---
# Source: pgoutbox/templates/deployment.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-pgoutbox
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-0.10.0"
spec:
  replicas: 2
  # A new pod must be ready, on standby, before an old pod stops.
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels:
      app.kubernetes.io/name: pgoutbox
      app.kubernetes.io/instance: "shop"
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: shop
        app.kubernetes.io/name: pgoutbox
    spec:
      automountServiceAccountToken: false
      containers:
      - args:
        - run
        env:
        - name: PGOUTBOX_CONFIG
          value: /etc/pgoutbox/pgoutbox.yaml
        - name: PGOUTBOX_POD_IP
          valueFrom:
            fieldRef:
              fieldPath: status.podIP
        - name: PGOUTBOX_STAY_HALTED
          value: "true"
        image: pgoutbox:0.10.0
        livenessProbe:
          httpGet:
            path: /livez
            port: http
            scheme: HTTPS
          periodSeconds: 10
          timeoutSeconds: 5
        name: pgoutbox
        ports:
        - containerPort: 7432
          name: http
        readinessProbe:
          httpGet:
            path: /readyz?rollout
            port: http
            scheme: HTTPS
          periodSeconds: 1
        resources:
          limits:
            memory: 512Mi
          requests:
            cpu: 50m
            memory: 32Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        startupProbe:
          failureThreshold: 60
          httpGet:
            path: /livez
            port: http
            scheme: HTTPS
          periodSeconds: 1
        volumeMounts:
        - mountPath: /etc/pgoutbox
          name: config
          readOnly: true
      enableServiceLinks: false
      securityContext:
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 35
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/instance: shop
            app.kubernetes.io/name: pgoutbox
        matchLabelKeys:
        - pod-template-hash
        maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
      volumes:
      - name: config
        projected:
          sources:
          - secret:
              name: shop-pgoutbox-config-ca25ca7a5a
          - secret:
              items:
              - key: tls.crt
                path: tls.crt
              - key: tls.key
                path: tls.key
              name: shop-tls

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
    app.kubernetes.io/version: 0.10.0
    helm.sh/chart: pgoutbox-0.10.0
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: pgoutbox
      app.kubernetes.io/instance: "shop"
  endpoints:
    - port: http
      scheme: https
      tlsConfig:
        ca:
          secret:
            key: ca.crt
            name: shop-tls
        serverName: shop.example.com
