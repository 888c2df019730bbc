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
    helm.sh/chart: "pgoutbox-0.10.0"
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: pgoutbox
      app.kubernetes.io/instance: "shop"
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{port: http}]
      from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
  egress:
    - to:
      - ipBlock:
          cidr: 10.0.0.0/8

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
    helm.sh/chart: "pgoutbox-0.10.0"
  annotations:
    eks.amazonaws.com/role-arn: arn:aws:iam::123456789012:role/shop

---
# Source: pgoutbox/templates/secret.yaml
apiVersion: v1
kind: Secret
metadata:
  name: shop-pgoutbox-config-6608aa3480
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
  pgoutbox.yaml: "YWxlcnRzOgogIGRlZmF1bHRzOiBmYWxzZQpncmFjZV9wZXJpb2Q6IDFtCmh0dHA6CiAgdG9rZW46ICR7ZW52OkhUVFBfVE9LRU59Cm5hbWU6IHNob3AKcGFya2luZzoKICBtYXhfZXZlbnRzOiAxMDAwMDAwCnJvdXRlczoKLSBleGNoYW5nZTogcGF5bWVudHMKICBtYXRjaDoKICAgIGFnZ3JlZ2F0ZV90eXBlOiBwYXltZW50CiAgcm91dGluZ19rZXk6ICR7ZXZlbnRfdHlwZX0KICBzaW5rOiB0YXNrcwotIHNpbms6IGV2ZW50cwpzaW5rczoKICBldmVudHM6CiAgICBrYWZrYToKICAgICAgYnJva2VyczoKICAgICAgLSBrYWZrYS5leGFtcGxlLmNvbTo5MDkyCiAgICAgIHByb3BlcnRpZXM6CiAgICAgICAgbGluZ2VyLm1zOiAwCiAgdGFza3M6CiAgICByYWJiaXRtcToKICAgICAgcGFzc3dvcmQ6ICR7ZW52OkFNUVBfUEFTU1dPUkR9CiAgICAgIHVybDogYW1xcHM6Ly9yZWxheUByYWJiaXRtcS5leGFtcGxlLmNvbS8lMmYKc291cmNlOgogIHBvc3RncmVzOgogICAgcGFzc3dvcmQ6ICR7ZmlsZTpwYXNzd29yZH0KICAgIHNsb3Q6IHNob3AKICAgIHVybDogcG9zdGdyZXM6Ly9yZWxheUBkYi5leGFtcGxlLmNvbS9zaG9wP3NzbG1vZGU9dmVyaWZ5LWZ1bGwmc3Nscm9vdGNlcnQ9L2V0Yy9wZ291dGJveC9jYS5jcnQKICAgIHdhbF9zZW5kZXJfdGltZW91dDogMTBz"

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
  annotations:
    example.com/owner: shop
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
  replicas: 3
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
        azure.workload.identity/use: "true"
      annotations:
        example.com/owner: shop
    spec:
      automountServiceAccountToken: true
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
        - name: PGOUTBOX_LOG
          value: debug
        envFrom:
        - configMapRef:
            name: proxy
        - secretRef:
            name: shop
        image: registry.example.com/pgoutbox:a9d4912
        imagePullPolicy: Always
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
        - mountPath: /etc/ca
          name: ca
          readOnly: true
      enableServiceLinks: false
      imagePullSecrets:
      - name: registry
      - name: mirror
      priorityClassName: important
      securityContext:
        fsGroup: 10001
        runAsGroup: 10001
        runAsNonRoot: false
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: shop-pgoutbox
      terminationGracePeriodSeconds: 70
      tolerations:
      - effect: NoSchedule
        key: dedicated
        operator: Equal
        value: messaging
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
              name: shop-pgoutbox-config-6608aa3480
          - secret:
              name: shop
          - secret:
              name: shop-files
      - configMap:
          name: ca
        name: ca
      - emptyDir: {}
        name: scratch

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
            app.kubernetes.io/name: other
            azure.workload.identity/use: "true"
            pgoutbox/job-of: shop-pgoutbox
          annotations:
            example.com/owner: shop
        spec:
          automountServiceAccountToken: true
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
            - name: PGOUTBOX_LOG
              value: debug
            envFrom:
            - configMapRef:
                name: proxy
            - secretRef:
                name: shop
            - secretRef:
                name: shop-admin
            image: registry.example.com/pgoutbox:a9d4912
            imagePullPolicy: Always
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
            - mountPath: /etc/ca
              name: ca
              readOnly: true
          enableServiceLinks: false
          imagePullSecrets:
          - name: registry
          - name: mirror
          priorityClassName: important
          restartPolicy: Never
          securityContext:
            fsGroup: 10001
            runAsGroup: 10001
            runAsNonRoot: false
            runAsUser: 10001
            seccompProfile:
              type: RuntimeDefault
          serviceAccountName: shop-pgoutbox
          tolerations:
          - effect: NoSchedule
            key: dedicated
            operator: Equal
            value: messaging
          volumes:
          - name: config
            projected:
              sources:
              - secret:
                  name: shop-pgoutbox-config-6608aa3480
              - secret:
                  name: shop
              - secret:
                  name: shop-files
          - configMap:
              name: ca
            name: ca
          - emptyDir: {}
            name: scratch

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
    release: kube-prometheus-stack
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
  name: "shop-pgoutbox-init"
  labels:
    app.kubernetes.io/name: pgoutbox
    app.kubernetes.io/instance: "shop"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "pgoutbox-0.10.0"
  annotations:
    eks.amazonaws.com/role-arn: arn:aws:iam::123456789012:role/shop
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: "-1"

---
# Source: pgoutbox/templates/jobs.yaml
apiVersion: v1
kind: Secret
metadata:
  name: shop-pgoutbox-init-config-6608aa3480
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
  pgoutbox.yaml: "YWxlcnRzOgogIGRlZmF1bHRzOiBmYWxzZQpncmFjZV9wZXJpb2Q6IDFtCmh0dHA6CiAgdG9rZW46ICR7ZW52OkhUVFBfVE9LRU59Cm5hbWU6IHNob3AKcGFya2luZzoKICBtYXhfZXZlbnRzOiAxMDAwMDAwCnJvdXRlczoKLSBleGNoYW5nZTogcGF5bWVudHMKICBtYXRjaDoKICAgIGFnZ3JlZ2F0ZV90eXBlOiBwYXltZW50CiAgcm91dGluZ19rZXk6ICR7ZXZlbnRfdHlwZX0KICBzaW5rOiB0YXNrcwotIHNpbms6IGV2ZW50cwpzaW5rczoKICBldmVudHM6CiAgICBrYWZrYToKICAgICAgYnJva2VyczoKICAgICAgLSBrYWZrYS5leGFtcGxlLmNvbTo5MDkyCiAgICAgIHByb3BlcnRpZXM6CiAgICAgICAgbGluZ2VyLm1zOiAwCiAgdGFza3M6CiAgICByYWJiaXRtcToKICAgICAgcGFzc3dvcmQ6ICR7ZW52OkFNUVBfUEFTU1dPUkR9CiAgICAgIHVybDogYW1xcHM6Ly9yZWxheUByYWJiaXRtcS5leGFtcGxlLmNvbS8lMmYKc291cmNlOgogIHBvc3RncmVzOgogICAgcGFzc3dvcmQ6ICR7ZmlsZTpwYXNzd29yZH0KICAgIHNsb3Q6IHNob3AKICAgIHVybDogcG9zdGdyZXM6Ly9yZWxheUBkYi5leGFtcGxlLmNvbS9zaG9wP3NzbG1vZGU9dmVyaWZ5LWZ1bGwmc3Nscm9vdGNlcnQ9L2V0Yy9wZ291dGJveC9jYS5jcnQKICAgIHdhbF9zZW5kZXJfdGltZW91dDogMTBz"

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
  backoffLimit: 0
  # The log stays for a day. Helm does not remove a hook when it uninstalls the release.
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        app.kubernetes.io/name: other
        azure.workload.identity/use: "true"
        pgoutbox/job-of: shop-pgoutbox
      annotations:
        example.com/owner: shop
    spec:
      automountServiceAccountToken: true
      containers:
      - args:
        - init
        - --create-table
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
        - name: PGOUTBOX_LOG
          value: debug
        envFrom:
        - configMapRef:
            name: proxy
        - secretRef:
            name: shop
        - secretRef:
            name: shop-admin
        image: registry.example.com/pgoutbox:a9d4912
        imagePullPolicy: Always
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
        - mountPath: /etc/ca
          name: ca
          readOnly: true
      enableServiceLinks: false
      imagePullSecrets:
      - name: registry
      - name: mirror
      priorityClassName: important
      restartPolicy: Never
      securityContext:
        fsGroup: 10001
        runAsGroup: 10001
        runAsNonRoot: false
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: shop-pgoutbox-init
      tolerations:
      - effect: NoSchedule
        key: dedicated
        operator: Equal
        value: messaging
      volumes:
      - name: config
        projected:
          sources:
          - secret:
              name: shop-pgoutbox-init-config-6608aa3480
          - secret:
              name: shop
          - secret:
              name: shop-files
      - configMap:
          name: ca
        name: ca
      - emptyDir: {}
        name: scratch

