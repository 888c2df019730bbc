{{/* `pgoutbox` for a release of that name, else `NAME-pgoutbox`; short enough for what is added to it. */}}
{{- define "pgoutbox.name" -}}
{{- $name := .Release.Name -}}
{{- if not (contains "pgoutbox" $name) }}{{ $name = printf "%s-pgoutbox" $name }}{{ end -}}
{{- $name | trunc 50 | trimSuffix "-" -}}
{{- end }}

{{- define "pgoutbox.selector" -}}
app.kubernetes.io/name: pgoutbox
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "pgoutbox.labels" -}}
{{ include "pgoutbox.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{/* What distinguishes the objects of one shard; each takes (root, index). With one shard, they add nothing. */}}
{{- define "pgoutbox.shard.name" -}}
{{- $root := index . 0 -}}
{{ include "pgoutbox.name" $root }}{{ if gt (int $root.Values.shards) 1 }}-{{ index . 1 }}{{ end }}
{{- end }}

{{- define "pgoutbox.shard.label" -}}
{{- if gt (int (index . 0).Values.shards) 1 }}
pgoutbox/shard: {{ index . 1 | quote }}
{{- end }}
{{- end }}

{{- define "pgoutbox.shard.selector" -}}
{{ include "pgoutbox.selector" (index . 0) }}{{ include "pgoutbox.shard.label" . }}
{{- end }}

{{- define "pgoutbox.shard.labels" -}}
{{ include "pgoutbox.labels" (index . 0) }}{{ include "pgoutbox.shard.label" . }}
{{- end }}

{{/* The relay's file. It listens to all: probes come from the node, metrics from another pod. */}}
{{- define "pgoutbox.config" -}}
{{- $http := merge (dict) (.Values.config.http | default dict) (dict "listen" "0.0.0.0:7432") -}}
{{- merge (dict "http" $http) .Values.config | toYaml -}}
{{- end }}

{{/* What the relay's pods and those of the jobs have in common; takes (root, name of the ConfigMap). */}}
{{- define "pgoutbox.pod" -}}
{{- $root := index . 0 -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- with $root.Values.image.pullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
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
        - configMap: {name: {{ index . 1 }}}
        {{- with $root.Values.existingSecret }}
        - secret: {name: {{ . }}}
        {{- end }}
{{- with $root.Values.podSpec }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* Takes (root) for a job, which covers all shards, and (root, index) for a relay. */}}
{{- define "pgoutbox.container" -}}
{{- $root := index . 0 -}}
image: {{ $root.Values.image.repository }}:{{ $root.Values.image.tag | default $root.Chart.AppVersion }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
env:
  # Also applies to commands such as `kubectl exec … -- pgoutbox status`.
  - {name: PGOUTBOX_CONFIG, value: /etc/pgoutbox/pgoutbox.yaml}
  {{- if gt (int $root.Values.shards) 1 }}
  - {name: PGOUTBOX_SHARDS, value: {{ int $root.Values.shards | quote }}}
  {{- range rest . }}
  - {name: PGOUTBOX_SHARD, value: {{ quote . }}}
  {{- end }}
  {{- end }}
volumeMounts:
  - {name: config, mountPath: /etc/pgoutbox, readOnly: true}
{{- end }}

{{/* Seconds for a stop: the brokers' acknowledgements may take `grace_period`; then the slot and the connections. */}}
{{- define "pgoutbox.grace" -}}
{{- $grace := .Values.config.grace_period | default "25s" -}}
{{- $seconds := dict "ms" 0.001 "s" 1.0 "m" 60.0 "h" 3600.0 -}}
{{- $unit := regexFind "[a-z]+$" $grace -}}
{{- mulf (regexFind "^[0-9]+" $grace) (get $seconds $unit) | ceil | int | add 10 -}}
{{- end }}
