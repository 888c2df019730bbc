---
# Source: pgoutbox/templates/poddisruptionbudget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop-pgoutbox-0
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-0.10.0"
    pgoutbox/shard: "0"
spec:
  maxUnavailable: 1
  # Pods that are unready during a broker outage must not block eviction.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: pgoutbox
      app.kubernetes.io/instance: "shop"
      pgoutbox/shard: "0"

---
# Source: pgoutbox/templates/poddisruptionbudget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop-pgoutbox-1
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-0.10.0"
    pgoutbox/shard: "1"
spec:
  maxUnavailable: 1
  # Pods that are unready during a broker outage must not block eviction.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: pgoutbox
      app.kubernetes.io/instance: "shop"
      pgoutbox/shard: "1"

---
# Source: pgoutbox/templates/poddisruptionbudget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop-pgoutbox-2
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-0.10.0"
    pgoutbox/shard: "2"
spec:
  maxUnavailable: 1
  # Pods that are unready during a broker outage must not block eviction.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: pgoutbox
      app.kubernetes.io/instance: "shop"
      pgoutbox/shard: "2"

---
# Source: pgoutbox/templates/secret.yaml
apiVersion: v1
kind: Secret
metadata:
  name: shop-pgoutbox-config-3524a209d0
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
  pgoutbox.yaml: "IyAiUXVvdGVzIiwgXGJhY2tzbGFzaGVzLCB7eyBicmFjZXMgfX0gYW5kIMO8bWxhdXRzIHN0YXkuCnNvdXJjZToKICBwb3N0Z3JlczoKICAgIHVybDogcG9zdGdyZXM6Ly9yZWxheUBkYi5leGFtcGxlLmNvbS9zaG9wP3NzbG1vZGU9dmVyaWZ5LWZ1bGwKICAgIHBhc3N3b3JkOiAke2VudjpQR1BBU1NXT1JEfQogICAgc2xvdDogc2hvcApzaW5rczoKICBldmVudHM6CiAgICBrYWZrYToKICAgICAgYnJva2VyczogW2thZmthLmV4YW1wbGUuY29tOjkwOTJdCnJvdXRlczoKICAtIG1hdGNoOiB7YWdncmVnYXRlX3R5cGU6IFtOTywgMDEyMywgMS4xMF19CmdyYWNlX3BlcmlvZDogNXMK"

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
  name: shop-pgoutbox-0-console
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-0.10.0"
    pgoutbox/shard: "0"
spec:
  # The web UI previews a resend of old events (docs/resend.md) before it starts one. Both requests
  # must reach the same pod, because only that pod has the plan.
  sessionAffinity: ClientIP
  # A halted relay is not ready, and its web UI says why.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    pgoutbox/shard: "0"
  ports:
    # The ServiceMonitor would scrape each pod twice if this port were named `http` too.
    - {name: console, port: 7432, targetPort: http}

---
# Source: pgoutbox/templates/service.yaml
apiVersion: v1
kind: Service
metadata:
  name: shop-pgoutbox-1-console
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-0.10.0"
    pgoutbox/shard: "1"
spec:
  # The web UI previews a resend of old events (docs/resend.md) before it starts one. Both requests
  # must reach the same pod, because only that pod has the plan.
  sessionAffinity: ClientIP
  # A halted relay is not ready, and its web UI says why.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    pgoutbox/shard: "1"
  ports:
    # The ServiceMonitor would scrape each pod twice if this port were named `http` too.
    - {name: console, port: 7432, targetPort: http}

---
# Source: pgoutbox/templates/service.yaml
apiVersion: v1
kind: Service
metadata:
  name: shop-pgoutbox-2-console
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-0.10.0"
    pgoutbox/shard: "2"
spec:
  # The web UI previews a resend of old events (docs/resend.md) before it starts one. Both requests
  # must reach the same pod, because only that pod has the plan.
  sessionAffinity: ClientIP
  # A halted relay is not ready, and its web UI says why.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    pgoutbox/shard: "2"
  ports:
    # The ServiceMonitor would scrape each pod twice if this port were named `http` too.
    - {name: console, port: 7432, targetPort: http}

---
# Source: pgoutbox/templates/deployment.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-pgoutbox-0
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-0.10.0"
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
      app.kubernetes.io/instance: "shop"
      pgoutbox/shard: "0"
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: shop
        app.kubernetes.io/name: pgoutbox
        pgoutbox/shard: "0"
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
        - name: PGOUTBOX_SHARDS
          value: "3"
        - name: PGOUTBOX_SHARD
          value: "0"
        - name: PGOUTBOX_STAY_HALTED
          value: "true"
        envFrom:
        - secretRef:
            name: shop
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
      serviceAccountName: existing
      terminationGracePeriodSeconds: 15
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/instance: shop
            app.kubernetes.io/name: pgoutbox
            pgoutbox/shard: "0"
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
              name: shop-pgoutbox-config-3524a209d0
          - secret:
              name: shop

---
# Source: pgoutbox/templates/deployment.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-pgoutbox-1
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-0.10.0"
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
      app.kubernetes.io/instance: "shop"
      pgoutbox/shard: "1"
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: shop
        app.kubernetes.io/name: pgoutbox
        pgoutbox/shard: "1"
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
        - name: PGOUTBOX_SHARDS
          value: "3"
        - name: PGOUTBOX_SHARD
          value: "1"
        - name: PGOUTBOX_STAY_HALTED
          value: "true"
        envFrom:
        - secretRef:
            name: shop
        image: pgoutbox:0.10.0
        livenessProbe:
          httpGet:
            path: /livez
            port: http
          periodSeconds: 10
          timeoutSeconds: 5
        name: pgoutbox
        ports:
        - containerPort: 7433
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
      serviceAccountName: existing
      terminationGracePeriodSeconds: 15
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/instance: shop
            app.kubernetes.io/name: pgoutbox
            pgoutbox/shard: "1"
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
              name: shop-pgoutbox-config-3524a209d0
          - secret:
              name: shop

---
# Source: pgoutbox/templates/deployment.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-pgoutbox-2
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-0.10.0"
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
      app.kubernetes.io/instance: "shop"
      pgoutbox/shard: "2"
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: shop
        app.kubernetes.io/name: pgoutbox
        pgoutbox/shard: "2"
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
        - name: PGOUTBOX_SHARDS
          value: "3"
        - name: PGOUTBOX_SHARD
          value: "2"
        - name: PGOUTBOX_STAY_HALTED
          value: "true"
        envFrom:
        - secretRef:
            name: shop
        image: pgoutbox:0.10.0
        livenessProbe:
          httpGet:
            path: /livez
            port: http
          periodSeconds: 10
          timeoutSeconds: 5
        name: pgoutbox
        ports:
        - containerPort: 7434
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
      serviceAccountName: existing
      terminationGracePeriodSeconds: 15
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/instance: shop
            app.kubernetes.io/name: pgoutbox
            pgoutbox/shard: "2"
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
              name: shop-pgoutbox-config-3524a209d0
          - secret:
              name: shop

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
    helm.sh/chart: "pgoutbox-0.10.0"
spec:
  suspend: true
  schedule: "@yearly"
  jobTemplate:
    spec:
      backoffLimit: 0
      # The log stays for a day. Helm does not remove a hook when it uninstalls the release.
      ttlSecondsAfterFinished: 86400
      template:
        metadata:
          labels:
            pgoutbox/job-of: shop-pgoutbox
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
            - name: PGOUTBOX_SHARDS
              value: "3"
            envFrom:
            - secretRef:
                name: shop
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
          serviceAccountName: existing
          volumes:
          - name: config
            projected:
              sources:
              - secret:
                  name: shop-pgoutbox-config-3524a209d0
              - secret:
                  name: shop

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
---
# Source: pgoutbox/templates/jobs.yaml
apiVersion: v1
kind: Secret
metadata:
  name: shop-pgoutbox-init-config-3524a209d0
  labels:
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/version: 0.10.0
    helm.sh/chart: pgoutbox-0.10.0
    pgoutbox/config-of: shop-pgoutbox
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: "-1"
type: Opaque
immutable: true
data:
  pgoutbox.yaml: "IyAiUXVvdGVzIiwgXGJhY2tzbGFzaGVzLCB7eyBicmFjZXMgfX0gYW5kIMO8bWxhdXRzIHN0YXkuCnNvdXJjZToKICBwb3N0Z3JlczoKICAgIHVybDogcG9zdGdyZXM6Ly9yZWxheUBkYi5leGFtcGxlLmNvbS9zaG9wP3NzbG1vZGU9dmVyaWZ5LWZ1bGwKICAgIHBhc3N3b3JkOiAke2VudjpQR1BBU1NXT1JEfQogICAgc2xvdDogc2hvcApzaW5rczoKICBldmVudHM6CiAgICBrYWZrYToKICAgICAgYnJva2VyczogW2thZmthLmV4YW1wbGUuY29tOjkwOTJdCnJvdXRlczoKICAtIG1hdGNoOiB7YWdncmVnYXRlX3R5cGU6IFtOTywgMDEyMywgMS4xMF19CmdyYWNlX3BlcmlvZDogNXMK"

---
# Source: pgoutbox/templates/jobs.yaml
apiVersion: v1
kind: Secret
metadata:
  name: shop-pgoutbox-reshard-config-3524a209d0
  labels:
    app.kubernetes.io/instance: shop
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/version: 0.10.0
    helm.sh/chart: pgoutbox-0.10.0
    pgoutbox/config-of: shop-pgoutbox
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: "-3"
type: Opaque
immutable: true
data:
  pgoutbox.yaml: "IyAiUXVvdGVzIiwgXGJhY2tzbGFzaGVzLCB7eyBicmFjZXMgfX0gYW5kIMO8bWxhdXRzIHN0YXkuCnNvdXJjZToKICBwb3N0Z3JlczoKICAgIHVybDogcG9zdGdyZXM6Ly9yZWxheUBkYi5leGFtcGxlLmNvbS9zaG9wP3NzbG1vZGU9dmVyaWZ5LWZ1bGwKICAgIHBhc3N3b3JkOiAke2VudjpQR1BBU1NXT1JEfQogICAgc2xvdDogc2hvcApzaW5rczoKICBldmVudHM6CiAgICBrYWZrYToKICAgICAgYnJva2VyczogW2thZmthLmV4YW1wbGUuY29tOjkwOTJdCnJvdXRlczoKICAtIG1hdGNoOiB7YWdncmVnYXRlX3R5cGU6IFtOTywgMDEyMywgMS4xMF19CmdyYWNlX3BlcmlvZDogNXMK"

---
# Source: pgoutbox/templates/jobs.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: shop-pgoutbox-init
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-0.10.0"
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation
    helm.sh/hook-weight: "0"
spec:
  backoffLimit: 1
  # The log stays for a day. Helm does not remove a hook when it uninstalls the release.
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        pgoutbox/job-of: shop-pgoutbox
    spec:
      automountServiceAccountToken: false
      containers:
      - args:
        - init
        - --existing
        - skip
        - --url
        - $(ADMIN_URL)
        env:
        - name: PGOUTBOX_CONFIG
          value: /etc/pgoutbox/pgoutbox.yaml
        - name: PGOUTBOX_POD_IP
          valueFrom:
            fieldRef:
              fieldPath: status.podIP
        - name: PGOUTBOX_SHARDS
          value: "3"
        envFrom:
        - secretRef:
            name: shop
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
      serviceAccountName: existing
      volumes:
      - name: config
        projected:
          sources:
          - secret:
              name: shop-pgoutbox-init-config-3524a209d0
          - secret:
              name: shop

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
    helm.sh/chart: "pgoutbox-0.10.0"
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation
    helm.sh/hook-weight: "-2"
spec:
  backoffLimit: 1
  # The log stays for a day. Helm does not remove a hook when it uninstalls the release.
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        pgoutbox/job-of: shop-pgoutbox
    spec:
      automountServiceAccountToken: false
      containers:
      - args:
        - reshard
        - --to
        - "3"
        - --url
        - $(ADMIN_URL)
        env:
        - name: PGOUTBOX_CONFIG
          value: /etc/pgoutbox/pgoutbox.yaml
        - name: PGOUTBOX_POD_IP
          valueFrom:
            fieldRef:
              fieldPath: status.podIP
        - name: PGOUTBOX_SHARDS
          value: "3"
        - name: PGOUTBOX_RESHARD_IF_EXISTS
          value: "true"
        envFrom:
        - secretRef:
            name: shop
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
      serviceAccountName: existing
      volumes:
      - name: config
        projected:
          sources:
          - secret:
              name: shop-pgoutbox-reshard-config-3524a209d0
          - secret:
              name: shop

