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
  name: shop-pgoutbox-config-d6cc6be56f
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
  pgoutbox.yaml: "c291cmNlOgogIHBvc3RncmVzOgogICAgdXJsOiBwb3N0Z3JlczovL3JlbGF5QGRiLmV4YW1wbGUuY29tL3Nob3A/c3NsbW9kZT12ZXJpZnktZnVsbAogICAgcGFzc3dvcmQ6ICR7ZmlsZTpwYXNzd29yZH0KICAgIHNsb3Q6IHBnb3V0Ym94CiAgICB0YWJsZXM6CiAgICAgIC0gdGFibGU6IHB1YmxpYy5vdXRib3gKICAgICAgICAjIFdpdGhvdXQgYHJldGVudGlvbmAsIHRoZSByZWxheSBkZWxldGVzIG5vIHJvd3MuIFNlZSBkb2NzL2NsZWFuaW5nLm1kLgogICAgICAgICNyZXRlbnRpb246IHtrZWVwOiA3ZH0Kc2lua3M6CiAgZXZlbnRzOgogICAga2Fma2E6CiAgICAgIGJyb2tlcnM6IFtrYWZrYS5leGFtcGxlLmNvbTo5MDkyXQo="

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
              name: shop-pgoutbox-config-d6cc6be56f
          - secret:
              name: pgoutbox
