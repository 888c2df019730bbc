# Hooks that Argo CD runs during a sync. This is rendered for a cluster that has OpenShift's API.
config: |
  source: {postgres: {url: postgres://relay@db.example.com/shop, slot: shop}}
  sinks: {kafka: {kafka: {brokers: "kafka.example.com:9092"}}}
adminSecret: shop-admin
init:
  enabled: true
  annotations: {argocd.argoproj.io/hook: Sync, helm.sh/hook: "post-install,pre-upgrade", helm.sh/hook-weight: "10"}
serviceAccount: {create: true}
service: {enabled: false}
