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
  pgoutbox.yaml: "c291cmNlOiB7cG9zdGdyZXM6IHt1cmw6IHBvc3RncmVzOi8vcmVsYXlAZGIuZXhhbXBsZS5jb20vc2hvcCwgc2xvdDogc2hvcH19CnNpbmtzOiB7a2Fma2E6IHtrYWZrYToge2Jyb2tlcnM6ICJrYWZrYS5leGFtcGxlLmNvbTo5MDkyIn19fQo="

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
        runAsNonRoot: true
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
            runAsNonRoot: true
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
    argocd.argoproj.io/hook: Sync
    helm.sh/hook: post-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: "9"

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
    helm.sh/chart: pgoutbox-0.10.0
    pgoutbox/config-of: shop-pgoutbox
  annotations:
    argocd.argoproj.io/hook: Sync
    helm.sh/hook: post-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: "9"
type: Opaque
immutable: true
data:
  pgoutbox.yaml: "c291cmNlOiB7cG9zdGdyZXM6IHt1cmw6IHBvc3RncmVzOi8vcmVsYXlAZGIuZXhhbXBsZS5jb20vc2hvcCwgc2xvdDogc2hvcH19CnNpbmtzOiB7a2Fma2E6IHtrYWZrYToge2Jyb2tlcnM6ICJrYWZrYS5leGFtcGxlLmNvbTo5MDkyIn19fQo="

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
    argocd.argoproj.io/hook: Sync
    helm.sh/hook: post-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation
    helm.sh/hook-weight: "10"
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
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: shop-pgoutbox-init
      volumes:
      - name: config
        projected:
          sources:
          - secret:
              name: shop-pgoutbox-init-config-18bf78b5f1

