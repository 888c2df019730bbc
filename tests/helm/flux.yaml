---
# Source: pgoutbox/templates/networkpolicy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: shop-pgoutbox
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-1.0.0_0123456789abcdef0123456789abcdef0123456789abcde"
    team: shop
    tier: common
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: pgoutbox
      app.kubernetes.io/instance: "shop"
  policyTypes: [Ingress]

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
    helm.sh/chart: "pgoutbox-1.0.0_0123456789abcdef0123456789abcdef0123456789abcde"
    team: shop
    tier: common
spec:
  maxUnavailable: 1
  # Pods that are unready during a broker outage must not block eviction.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: pgoutbox
      app.kubernetes.io/instance: "shop"

---
# Source: pgoutbox/templates/jobs.yaml
apiVersion: v1
kind: ServiceAccount
automountServiceAccountToken: false
metadata:
  name: "shop-pgoutbox-init"
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-1.0.0_0123456789abcdef0123456789abcdef0123456789abcde"
    team: shop
    tier: common
  annotations:
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: "-1"

---
# Source: pgoutbox/templates/serviceaccount.yaml
apiVersion: v1
kind: ServiceAccount
automountServiceAccountToken: false
metadata:
  name: "shop-pgoutbox"
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-1.0.0_0123456789abcdef0123456789abcdef0123456789abcde"
    team: shop
    tier: common

---
# Source: pgoutbox/templates/extra-objects.yaml
apiVersion: v1
kind: Secret
metadata:
  name: shop-admin
stringData:
  ADMIN_URL: '{{ .url }}'

---
# Source: pgoutbox/templates/jobs.yaml
apiVersion: v1
kind: Secret
metadata:
  name: shop-pgoutbox-init-config-18bf78b5f1
  labels:
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/version: 0.10.0
    helm.sh/chart: pgoutbox-1.0.0_0123456789abcdef0123456789abcdef0123456789abcde
    pgoutbox/config-of: shop-pgoutbox
    team: shop
    tier: common
  annotations:
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: "-1"
type: Opaque
immutable: true
data:
  pgoutbox.yaml: "c291cmNlOiB7cG9zdGdyZXM6IHt1cmw6IHBvc3RncmVzOi8vcmVsYXlAZGIuZXhhbXBsZS5jb20vc2hvcCwgc2xvdDogc2hvcH19CnNpbmtzOiB7a2Fma2E6IHtrYWZrYToge2Jyb2tlcnM6ICJrYWZrYS5leGFtcGxlLmNvbTo5MDkyIn19fQo="

---
# Source: pgoutbox/templates/secret.yaml
apiVersion: v1
kind: Secret
metadata:
  name: shop-pgoutbox-config-18bf78b5f1
  labels:
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/version: 0.10.0
    helm.sh/chart: pgoutbox-1.0.0_0123456789abcdef0123456789abcdef0123456789abcde
    pgoutbox/config-of: shop-pgoutbox
    team: shop
    tier: common
  annotations:
    argocd.argoproj.io/compare-options: IgnoreExtraneous
    argocd.argoproj.io/sync-options: Prune=false
    helm.sh/resource-policy: keep
    kustomize.toolkit.fluxcd.io/prune: disabled
type: Opaque
immutable: true
data:
  pgoutbox.yaml: "c291cmNlOiB7cG9zdGdyZXM6IHt1cmw6IHBvc3RncmVzOi8vcmVsYXlAZGIuZXhhbXBsZS5jb20vc2hvcCwgc2xvdDogc2hvcH19CnNpbmtzOiB7a2Fma2E6IHtrYWZrYToge2Jyb2tlcnM6ICJrYWZrYS5leGFtcGxlLmNvbTo5MDkyIn19fQo="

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
    helm.sh/chart: "pgoutbox-1.0.0_0123456789abcdef0123456789abcdef0123456789abcde"
    team: shop
    tier: common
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
    helm.sh/chart: "pgoutbox-1.0.0_0123456789abcdef0123456789abcdef0123456789abcde"
    team: shop
    tier: common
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
    helm.sh/chart: "pgoutbox-1.0.0_0123456789abcdef0123456789abcdef0123456789abcde"
    team: shop
    tier: common
  annotations:
    reloader.stakater.com/auto: "true"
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
        helm.sh/chart: other
        sidecar.istio.io/inject: "true"
        team: shop
        tier: pod
      annotations:
        example.com/owner: shop
        linkerd.io/inject: enabled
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
      serviceAccountName: shop-pgoutbox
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
              name: shop-pgoutbox-config-18bf78b5f1

---
# Source: pgoutbox/templates/jobs.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: shop-pgoutbox-init-1
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-1.0.0_0123456789abcdef0123456789abcdef0123456789abcde"
    team: shop
    tier: common
  annotations:
    helm.sh/hook-delete-policy: before-hook-creation
    helm.sh/hook-weight: "0"
spec:
  backoffLimit: 1
  activeDeadlineSeconds: 1000000
  # The log stays for a day. Helm does not remove a hook when it uninstalls the release.
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        helm.sh/chart: other
        pgoutbox/job-of: shop-pgoutbox
        sidecar.istio.io/inject: "false"
        team: shop
        tier: pod
      annotations:
        example.com/owner: shop
        linkerd.io/inject: disabled
    spec:
      automountServiceAccountToken: false
      containers:
      - args:
        - init
        - --existing
        - send
        - --url
        - $(ADMIN_URL)
        env:
        - name: PGOUTBOX_CONFIG
          value: /etc/pgoutbox/pgoutbox.yaml
        - name: PGOUTBOX_POD_IP
          valueFrom:
            fieldRef:
              fieldPath: status.podIP
        envFrom:
        - secretRef:
            name: shop-admin
        image: pgoutbox:0.10.0
        name: init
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
        volumeMounts:
        - mountPath: /etc/pgoutbox
          name: config
          readOnly: true
      enableServiceLinks: false
      restartPolicy: Never
      securityContext:
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: shop-pgoutbox-init
      volumes:
      - name: config
        projected:
          sources:
          - secret:
              name: shop-pgoutbox-init-config-18bf78b5f1

---
# Source: pgoutbox/templates/admin.yaml
# This never runs by itself. It is a template from which `kubectl create job --from` makes a Job
# that runs one command with `adminSecret`.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: shop-pgoutbox-admin
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-1.0.0_0123456789abcdef0123456789abcdef0123456789abcde"
    team: shop
    tier: common
spec:
  suspend: true
  schedule: "@yearly"
  jobTemplate:
    spec:
      backoffLimit: 0
      activeDeadlineSeconds: 1000000
      # The log stays for a day. Helm does not remove a hook when it uninstalls the release.
      ttlSecondsAfterFinished: 86400
      template:
        metadata:
          labels:
            helm.sh/chart: other
            pgoutbox/job-of: shop-pgoutbox
            sidecar.istio.io/inject: "false"
            team: shop
            tier: pod
          annotations:
            example.com/owner: shop
            linkerd.io/inject: disabled
        spec:
          automountServiceAccountToken: false
          containers:
          - args:
            - --help
            env:
            - name: PGOUTBOX_CONFIG
              value: /etc/pgoutbox/pgoutbox.yaml
            - name: PGOUTBOX_POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            envFrom:
            - secretRef:
                name: shop-admin
            image: pgoutbox:0.10.0
            name: admin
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
            volumeMounts:
            - mountPath: /etc/pgoutbox
              name: config
              readOnly: true
          enableServiceLinks: false
          restartPolicy: Never
          securityContext:
            runAsGroup: 10001
            runAsNonRoot: true
            runAsUser: 10001
            seccompProfile:
              type: RuntimeDefault
          serviceAccountName: shop-pgoutbox
          volumes:
          - name: config
            projected:
              sources:
              - secret:
                  name: shop-pgoutbox-config-18bf78b5f1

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
    helm.sh/chart: pgoutbox-1.0.0_0123456789abcdef0123456789abcdef0123456789abcde
    team: shop
    tier: common
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: pgoutbox
      app.kubernetes.io/instance: "shop"
  endpoints:
    - port: http
---
# Source: pgoutbox/templates/jobs.yaml
apiVersion: v1
kind: ServiceAccount
automountServiceAccountToken: false
metadata:
  name: "shop-pgoutbox-reshard"
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-1.0.0_0123456789abcdef0123456789abcdef0123456789abcde"
    team: shop
    tier: common
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: "-3"

---
# Source: pgoutbox/templates/jobs.yaml
apiVersion: v1
kind: Secret
metadata:
  name: shop-pgoutbox-reshard-config-18bf78b5f1
  labels:
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/version: 0.10.0
    helm.sh/chart: pgoutbox-1.0.0_0123456789abcdef0123456789abcdef0123456789abcde
    pgoutbox/config-of: shop-pgoutbox
    team: shop
    tier: common
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: "-3"
type: Opaque
immutable: true
data:
  pgoutbox.yaml: "c291cmNlOiB7cG9zdGdyZXM6IHt1cmw6IHBvc3RncmVzOi8vcmVsYXlAZGIuZXhhbXBsZS5jb20vc2hvcCwgc2xvdDogc2hvcH19CnNpbmtzOiB7a2Fma2E6IHtrYWZrYToge2Jyb2tlcnM6ICJrYWZrYS5leGFtcGxlLmNvbTo5MDkyIn19fQo="

---
# Source: pgoutbox/templates/jobs.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: shop-pgoutbox-reshard
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-1.0.0_0123456789abcdef0123456789abcdef0123456789abcde"
    team: shop
    tier: common
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation
    helm.sh/hook-weight: "-2"
spec:
  backoffLimit: 1
  activeDeadlineSeconds: 1000000
  # The log stays for a day. Helm does not remove a hook when it uninstalls the release.
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        helm.sh/chart: other
        pgoutbox/job-of: shop-pgoutbox
        sidecar.istio.io/inject: "false"
        team: shop
        tier: pod
      annotations:
        example.com/owner: shop
        linkerd.io/inject: disabled
    spec:
      automountServiceAccountToken: false
      containers:
      - args:
        - reshard
        - --to
        - "1"
        env:
        - name: PGOUTBOX_CONFIG
          value: /etc/pgoutbox/pgoutbox.yaml
        - name: PGOUTBOX_POD_IP
          valueFrom:
            fieldRef:
              fieldPath: status.podIP
        - name: PGOUTBOX_RESHARD_IF_EXISTS
          value: "true"
        envFrom:
        - secretRef:
            name: shop-admin
        image: pgoutbox:0.10.0
        name: reshard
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
        volumeMounts:
        - mountPath: /etc/pgoutbox
          name: config
          readOnly: true
      enableServiceLinks: false
      restartPolicy: Never
      securityContext:
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: shop-pgoutbox-reshard
      volumes:
      - name: config
        projected:
          sources:
          - secret:
              name: shop-pgoutbox-reshard-config-18bf78b5f1

