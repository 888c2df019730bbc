{{- /* A relay's pod before `podSpec` is merged; takes (root, index). */}}
{{- define "pgoutbox.relay" -}}
{{- $root := index . 0 -}}
{{- $index := index . 1 -}}
{{- $env := dict -}}
{{- /* After `helm upgrade --reuse-values`, `stayHalted` can be missing, which means true. */ -}}
{{- if and (ne (toString $root.Values.stayHalted) "false") (not $root.Values.relays) }}{{ $_ := set $env "PGOUTBOX_STAY_HALTED" "true" }}{{ end -}}
{{- if gt (int $root.Values.shards) 1 }}{{ $_ := set $env "PGOUTBOX_SHARD" $index }}{{ end -}}
# `grace_period`, and ten seconds to confirm and close.
terminationGracePeriodSeconds: {{ include "pgoutbox.grace" $root }}
# Spread replicas across nodes where possible.
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: {{- include "pgoutbox.shard.selector" . | nindent 8 }}
    matchLabelKeys: [pod-template-hash]
{{ include "pgoutbox.pod" (list $root (include "pgoutbox.config.relaySecretName" $root) (include "pgoutbox.serviceAccount.name" $root)) }}
containers:
  - name: pgoutbox
    args: [run{{ if $root.Values.relays }}, -c, /etc/pgoutbox/relays, --watch{{ end }}]
    {{- include "pgoutbox.container" (list $root (list $root.Values.existingSecret) $env) | nindent 4 }}
    ports:
      - {name: http, containerPort: {{ add 7432 $index }}}
    # Startup normally takes under a second; allow 60 s on a slow node.
    startupProbe:
      httpGet: {path: /livez, port: http{{ if include "pgoutbox.tls" $root }}, scheme: HTTPS{{ end }} }
      periodSeconds: 1
      failureThreshold: 60
    # Ready if the pod can replace another without making delivery worse, even during an outage.
    # The short period speeds up rollouts.
    readinessProbe:
      httpGet: {path: "/readyz?rollout", port: http{{ if include "pgoutbox.tls" $root }}, scheme: HTTPS{{ end }} }
      periodSeconds: 1
    # Fails only if the relay's main loop stalls for 30 s, never because of PostgreSQL or a broker: a
    # restart would redeliver all unconfirmed events.
    livenessProbe:
      httpGet: {path: /livez, port: http{{ if include "pgoutbox.tls" $root }}, scheme: HTTPS{{ end }} }
      periodSeconds: 10
      timeoutSeconds: 5
{{- end }}

{{- if not .Values.prometheus.rulesOnly }}
{{- include "pgoutbox.name.claim" . }}
{{- include "pgoutbox.relays.refuseConflicts" . }}
{{- $podAnnotations := deepCopy (.Values.podAnnotations | default dict) }}
{{- if .Values.relays }}
{{- $_ := set $podAnnotations "pgoutbox/listener-checksum" (include "pgoutbox.relays.listenerChecksum" .) }}
{{- end }}
{{- range $index := until (int .Values.shards) }}
{{- $shard := list $ $index }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "pgoutbox.shard.name" $shard }}
  labels: {{- include "pgoutbox.shard.labels" $shard | nindent 4 }}
  {{- with $.Values.deploymentAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  replicas: {{ $.Values.replicas }}
  # A new pod must be ready, on standby, before an old pod stops.
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {{- include "pgoutbox.shard.selector" $shard | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "pgoutbox.shard.selector" $shard | fromYaml) (include "pgoutbox.podLabels" $ | fromYaml) | toYaml | nindent 8 }}
      {{- with $podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec: {{- include "pgoutbox.merged" (list $ (include "pgoutbox.relay" $shard)) | nindent 6 }}
{{- end }}
{{- end }}
