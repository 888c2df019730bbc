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
  name: shop-pgoutbox-relays
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-0.10.0"
  annotations:
    pgoutbox/init-checksum: 1c88acad0f
type: Opaque
data:
  "_base.yaml": "Z3JhY2VfcGVyaW9kOiAxMHMKc2lua3M6CiAgZXZlbnRzOgogICAga2Fma2E6CiAgICAgIGJyb2tlcnM6CiAgICAgIC0ga2Fma2EuZXhhbXBsZS5jb206OTA5Mgpzb3VyY2U6CiAgcG9zdGdyZXM6CiAgICBwYXNzd29yZDogJHtmaWxlOnBhc3N3b3JkfQ=="
  "_fleet.yaml": "aHR0cDoKICB0b2tlbjogJHtmaWxlOnRva2VufQ=="
  "_retired-initech.yaml": "ZXh0ZW5kczogX2Jhc2UueWFtbApuYW1lOiBpbml0ZWNoCnNvdXJjZToKICBwb3N0Z3JlczoKICAgIHNsb3Q6IGluaXRlY2gKICAgIHVybDogcG9zdGdyZXM6Ly9yZWxheUBkYi5leGFtcGxlLmNvbS9pbml0ZWNo"
  "acme.yaml": "ZXh0ZW5kczogX2Jhc2UueWFtbApuYW1lOiBhY21lCnNvdXJjZToKICBwb3N0Z3JlczoKICAgIHNsb3Q6IGFjbWUKICAgIHVybDogcG9zdGdyZXM6Ly9yZWxheUBkYi5leGFtcGxlLmNvbS9hY21l"
  "globex.yaml": "IyBUZXh0IHJlYWNoZXMgdGhlIHJlbGF5IHVuY2hhbmdlZC4Kc291cmNlOiB7cG9zdGdyZXM6IHt1cmw6ICJwb3N0Z3JlczovL3JlbGF5QGRiLmV4YW1wbGUuY29tL2dsb2JleCIsIHNsb3Q6IGdsb2JleH19CmdyYWNlX3BlcmlvZDogNDBzCmV4dGVuZHM6ICJfYmFzZS55YW1sIgpuYW1lOiAiZ2xvYmV4Igo="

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
      annotations:
        pgoutbox/listener-checksum: 44136fa355
    spec:
      automountServiceAccountToken: false
      containers:
      - args:
        - run
        - -c
        - /etc/pgoutbox/relays
        - --watch
        env:
        - name: PGOUTBOX_CONFIG
          value: /etc/pgoutbox/relays
        - name: PGOUTBOX_POD_IP
          valueFrom:
            fieldRef:
              fieldPath: status.podIP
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
        - mountPath: /etc/pgoutbox/relays
          name: config
          readOnly: true
      enableServiceLinks: false
      securityContext:
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 50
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
              name: shop-pgoutbox-relays
          - secret:
              name: pgoutbox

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
              value: /etc/pgoutbox/relays
            - name: PGOUTBOX_POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            envFrom:
            - secretRef:
                name: pgoutbox-admin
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
            - mountPath: /etc/pgoutbox/relays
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
          volumes:
          - name: config
            projected:
              sources:
              - secret:
                  name: shop-pgoutbox-relays
              - secret:
                  name: pgoutbox
---
# Source: pgoutbox/templates/jobs.yaml
apiVersion: v1
kind: Secret
metadata:
  name: shop-pgoutbox-init-relays
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-0.10.0"
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: "-1"
type: Opaque
data:
  "_base.yaml": "Z3JhY2VfcGVyaW9kOiAxMHMKc2lua3M6CiAgZXZlbnRzOgogICAga2Fma2E6CiAgICAgIGJyb2tlcnM6CiAgICAgIC0ga2Fma2EuZXhhbXBsZS5jb206OTA5Mgpzb3VyY2U6CiAgcG9zdGdyZXM6CiAgICBwYXNzd29yZDogJHtmaWxlOnBhc3N3b3JkfQ=="
  "_fleet.yaml": "aHR0cDoKICB0b2tlbjogJHtmaWxlOnRva2VufQ=="
  "_retired-initech.yaml": "ZXh0ZW5kczogX2Jhc2UueWFtbApuYW1lOiBpbml0ZWNoCnNvdXJjZToKICBwb3N0Z3JlczoKICAgIHNsb3Q6IGluaXRlY2gKICAgIHVybDogcG9zdGdyZXM6Ly9yZWxheUBkYi5leGFtcGxlLmNvbS9pbml0ZWNo"
  "acme.yaml": "ZXh0ZW5kczogX2Jhc2UueWFtbApuYW1lOiBhY21lCnNvdXJjZToKICBwb3N0Z3JlczoKICAgIHNsb3Q6IGFjbWUKICAgIHVybDogcG9zdGdyZXM6Ly9yZWxheUBkYi5leGFtcGxlLmNvbS9hY21l"
  "globex.yaml": "IyBUZXh0IHJlYWNoZXMgdGhlIHJlbGF5IHVuY2hhbmdlZC4Kc291cmNlOiB7cG9zdGdyZXM6IHt1cmw6ICJwb3N0Z3JlczovL3JlbGF5QGRiLmV4YW1wbGUuY29tL2dsb2JleCIsIHNsb3Q6IGdsb2JleH19CmdyYWNlX3BlcmlvZDogNDBzCmV4dGVuZHM6ICJfYmFzZS55YW1sIgpuYW1lOiAiZ2xvYmV4Igo="

---
# Source: pgoutbox/templates/jobs.yaml
apiVersion: v1
kind: Secret
metadata:
  name: shop-pgoutbox-validate-relays
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-0.10.0"
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: "-3"
type: Opaque
data:
  "_base.yaml": "Z3JhY2VfcGVyaW9kOiAxMHMKc2lua3M6CiAgZXZlbnRzOgogICAga2Fma2E6CiAgICAgIGJyb2tlcnM6CiAgICAgIC0ga2Fma2EuZXhhbXBsZS5jb206OTA5Mgpzb3VyY2U6CiAgcG9zdGdyZXM6CiAgICBwYXNzd29yZDogJHtmaWxlOnBhc3N3b3JkfQ=="
  "_fleet.yaml": "aHR0cDoKICB0b2tlbjogJHtmaWxlOnRva2VufQ=="
  "_retired-initech.yaml": "ZXh0ZW5kczogX2Jhc2UueWFtbApuYW1lOiBpbml0ZWNoCnNvdXJjZToKICBwb3N0Z3JlczoKICAgIHNsb3Q6IGluaXRlY2gKICAgIHVybDogcG9zdGdyZXM6Ly9yZWxheUBkYi5leGFtcGxlLmNvbS9pbml0ZWNo"
  "acme.yaml": "ZXh0ZW5kczogX2Jhc2UueWFtbApuYW1lOiBhY21lCnNvdXJjZToKICBwb3N0Z3JlczoKICAgIHNsb3Q6IGFjbWUKICAgIHVybDogcG9zdGdyZXM6Ly9yZWxheUBkYi5leGFtcGxlLmNvbS9hY21l"
  "globex.yaml": "IyBUZXh0IHJlYWNoZXMgdGhlIHJlbGF5IHVuY2hhbmdlZC4Kc291cmNlOiB7cG9zdGdyZXM6IHt1cmw6ICJwb3N0Z3JlczovL3JlbGF5QGRiLmV4YW1wbGUuY29tL2dsb2JleCIsIHNsb3Q6IGdsb2JleH19CmdyYWNlX3BlcmlvZDogNDBzCmV4dGVuZHM6ICJfYmFzZS55YW1sIgpuYW1lOiAiZ2xvYmV4Igo="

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
        - send
        - --url
        - $(ADMIN_URL)
        env:
        - name: PGOUTBOX_CONFIG
          value: /etc/pgoutbox/relays
        - name: PGOUTBOX_POD_IP
          valueFrom:
            fieldRef:
              fieldPath: status.podIP
        envFrom:
        - secretRef:
            name: pgoutbox-admin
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
        - mountPath: /etc/pgoutbox/relays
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
      volumes:
      - name: config
        projected:
          sources:
          - secret:
              name: shop-pgoutbox-init-relays
          - secret:
              name: pgoutbox

---
# Source: pgoutbox/templates/jobs.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: shop-pgoutbox-validate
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
        - config
        - validate
        env:
        - name: PGOUTBOX_CONFIG
          value: /etc/pgoutbox/relays
        - name: PGOUTBOX_POD_IP
          valueFrom:
            fieldRef:
              fieldPath: status.podIP
        envFrom:
        - secretRef:
            name: pgoutbox-admin
        image: pgoutbox:0.10.0
        name: validate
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
        - mountPath: /etc/pgoutbox/relays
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
      volumes:
      - name: config
        projected:
          sources:
          - secret:
              name: shop-pgoutbox-validate-relays
          - secret:
              name: pgoutbox

