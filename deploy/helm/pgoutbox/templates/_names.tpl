{{/* The names and labels of the chart's objects. */}}

{{/* `RELEASE`, or `RELEASE-NAMEOVERRIDE`. A long one ends in a hash, so that cutting it keeps it
     unique. A dependency's alias is not part of it, because installed relays must keep their names:
     a cloud role may trust the name of their ServiceAccount. */}}
{{- define "pgoutbox.instance" -}}
{{- $suffix := .Values.nameOverride | default "" | lower | replace "_" "-" -}}
{{- $instance := printf "%s-%s" .Release.Name $suffix -}}
{{- if not $suffix }}{{ .Release.Name }}
{{- else if le (len $instance) 41 }}{{ $instance }}
{{- else }}{{ trunc 34 $instance | trimAll "-." }}-{{ sha256sum $instance | trunc 6 }}
{{- end -}}
{{- end }}

{{/* Takes an instance, and adds `-pgoutbox` unless it has that word. The result is short enough for
     the suffixes of shards and hooks. */}}
{{- define "pgoutbox.name.of" -}}
{{- contains "pgoutbox" . | ternary . (printf "%s-pgoutbox" .) | trunc 50 | trimSuffix "-" -}}
{{- end }}

{{- define "pgoutbox.name" -}}
{{- .Values.fullnameOverride | default (include "pgoutbox.name.of" (include "pgoutbox.instance" .)) -}}
{{- end }}

{{/* Fails if another relay of the release has the same name or selector. Each relay records its own
     in `.Release`, because Helm passes the same map to all dependencies of a chart. */}}
{{- define "pgoutbox.name.claim" -}}
{{- $name := printf "the name %s" (include "pgoutbox.name" .) -}}
{{- $instance := printf "the instance label %s" (include "pgoutbox.instance" .) -}}
{{- range $claim := list $name $instance -}}
  {{- with get $.Release $claim -}}
    {{- $fix := "give each relay that is not installed yet its own `nameOverride`, such as its alias, and do not repeat a `fullnameOverride`" -}}
    {{- fail (printf "the relays `%s` and `%s` both have %s: %s" . $.Chart.Name $claim $fix) -}}
  {{- end -}}
  {{- $_ := set $.Release $claim $.Chart.Name -}}
{{- end -}}
{{- end }}

{{- define "pgoutbox.selector" -}}
app.kubernetes.io/name: pgoutbox
app.kubernetes.io/instance: {{ include "pgoutbox.instance" . | quote }}
{{- end }}

{{/* Takes any text, and makes a valid label value of it. Flux appends `+DIGEST` to a chart's version. */}}
{{- define "pgoutbox.labelValue" -}}
{{- regexReplaceAll "[^A-Za-z0-9_.-]" . "_" | trunc 63 | trimAll "_.-" | quote -}}
{{- end }}

{{/* `commonLabels` without the keys that selectors use, so that they cannot change what is selected. */}}
{{- define "pgoutbox.commonLabels" -}}
{{- $labels := .Values.commonLabels | default dict -}}
{{- omit $labels "app.kubernetes.io/name" "app.kubernetes.io/instance" "pgoutbox/shard" "pgoutbox/job-of" "pgoutbox/config-of" | toYaml -}}
{{- end }}

{{- define "pgoutbox.labels" -}}
{{ include "pgoutbox.selector" . }}
app.kubernetes.io/version: {{ include "pgoutbox.labelValue" .Chart.AppVersion }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ include "pgoutbox.labelValue" (printf "%s-%s" .Chart.Name .Chart.Version) }}
{{- $common := include "pgoutbox.commonLabels" . | fromYaml }}
{{- with omit $common "app.kubernetes.io/version" "app.kubernetes.io/managed-by" "helm.sh/chart" }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* The labels that the values give to all pods. */}}
{{- define "pgoutbox.podLabels" -}}
{{- mergeOverwrite (include "pgoutbox.commonLabels" . | fromYaml) (.Values.podLabels | default dict) | toYaml -}}
{{- end }}

{{/* Takes (root, a hook's suffix). Without `helm.sh/hook`, `init` is an ordinary Job. An upgrade cannot
     change such a Job's pod, so each revision has its own. */}}
{{- define "pgoutbox.job.name" -}}
{{- $root := index . 0 -}}
{{- $suffix := index . 1 -}}
{{- $isOrdinary := and (eq $suffix "init") (not (dig "annotations" "helm.sh/hook" "unchanged" $root.Values.init)) -}}
{{ include "pgoutbox.name" $root }}-{{ $suffix }}{{ if $isOrdinary }}-{{ $root.Release.Revision }}{{ end }}
{{- end }}

{{/* Takes (root, the name of the relay or of a hook), and names the Secret with its configuration.
     Because of the checksum, a changed configuration starts a rollout, and leaves the Secret of the
     old pods as it is. */}}
{{- define "pgoutbox.config.secretName" -}}
{{ index . 1 }}-config-{{ include "pgoutbox.config" (index . 0) | sha256sum | trunc 10 }}
{{- end }}

{{/* The Secret that the relays and the administrator's Job mount. That of `relays` has no checksum, so
     that a changed relay starts no rollout. */}}
{{- define "pgoutbox.config.relaySecretName" -}}
{{- if .Values.relays }}{{ include "pgoutbox.name" . }}-relays
{{- else }}{{ include "pgoutbox.config.secretName" (list . (include "pgoutbox.name" .)) }}
{{- end -}}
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
