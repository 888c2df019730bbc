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

{{/* The relay's file. Text is passed unchanged; a map has been through Helm's YAML reader. */}}
{{- define "pgoutbox.config" -}}
{{- if kindIs "string" .Values.config -}}
{{- .Values.config -}}
{{- else if and (include "pgoutbox.image.mayBeOld" .) (kindIs "map" (.Values.config.http | default dict)) (ne (toString .Values.config.http) "false") -}}
{{- mergeOverwrite (dict "http" (dict "listen" "0.0.0.0:7432")) (deepCopy .Values.config) | toYaml -}}
{{- else -}}
{{- toYaml .Values.config -}}
{{- end -}}
{{- end }}

{{/* Not empty unless the image is known to read PGOUTBOX_POD_IP. Releases before 0.3.0 need `http.listen` for the probes. */}}
{{- define "pgoutbox.image.mayBeOld" -}}
{{- $tag := .Values.image.tag | default .Chart.AppVersion | toString -}}
{{- $version := regexFind "^v?(0|[1-9][0-9]*)([.](0|[1-9][0-9]*)){2}" $tag | default "0.0.0" -}}
{{- if semverCompare "<0.3.0" $version }}true{{ end -}}
{{- end }}

{{/* The same as a YAML value. Quoting preserves text byte for byte, which a block scalar does not. */}}
{{- define "pgoutbox.config.value" -}}
{{- $text := include "pgoutbox.config" . -}}
{{- if kindIs "string" .Values.config }}{{ quote $text }}{{ else }}|{{ nindent 4 $text }}{{ end -}}
{{- end }}

{{/* The same as JSON, for the settings that the chart depends on. */}}
{{- define "pgoutbox.config.json" -}}
{{- $config := include "pgoutbox.config" . | fromYaml -}}
{{- with $config.Error }}{{ fail (printf "`config` is not a valid YAML map: %s" .) }}{{ end -}}
{{- if not $config.source }}{{ fail "`config` has no `source`" }}{{ end -}}
{{- $http := hasKey $config "http" | ternary $config.http dict -}}
{{- $listen := $http -}}
{{- if kindIs "map" $http }}{{ $listen = dig "listen" nil $http }}{{ end -}}
{{- if not (or (kindIs "invalid" $listen) (regexMatch ":7432$|[$][{]" (toString $listen))) -}}
{{- fail "the probes need the HTTP endpoint on port 7432: remove `http.listen` from `config`" -}}
{{- end -}}
{{- toJson $config -}}
{{- end }}

{{/* Not empty if the HTTP endpoint uses TLS. */}}
{{- define "pgoutbox.tls" -}}
{{- $http := (include "pgoutbox.config.json" . | fromJson).http -}}
{{- if and (kindIs "map" $http) $http.tls }}true
{{- else if .Values.tlsSecret }}{{ fail "`tlsSecret` needs `http: {tls: {cert_file: tls.crt, key_file: tls.key}}` in `config`" }}
{{- end -}}
{{- end }}

{{/* Takes (root, name). */}}
{{- define "pgoutbox.serviceAccount" -}}
{{- $root := index . 0 -}}
apiVersion: v1
kind: ServiceAccount
automountServiceAccountToken: false
metadata:
  name: {{ index . 1 | quote }}
  labels: {{- include "pgoutbox.labels" $root | nindent 4 }}
{{- end }}

{{/* The relays' ServiceAccount; empty for the namespace's default. */}}
{{- define "pgoutbox.serviceAccount.name" -}}
{{- with .Values.serviceAccount }}{{ .name | default (.create | ternary (include "pgoutbox.name" $) "") }}{{ end -}}
{{- end }}

{{/* What the pods of relays and jobs have in common; takes (root, name of the ConfigMap, name of the ServiceAccount). */}}
{{- define "pgoutbox.pod" -}}
{{- $root := index . 0 -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- with index . 2 }}
serviceAccountName: {{ quote . }}
{{- end }}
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
        - configMap: {name: {{ index . 1 | quote }}}
        {{- with $root.Values.existingSecret }}
        - secret: {name: {{ quote . }}}
        {{- end }}
        {{- with $root.Values.tlsSecret }}
        - secret: {name: {{ quote . }}, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]}
        {{- end }}
  {{- with $root.Values.extraVolumes }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* Merges `podSpec` into a pod's spec; takes (root, the spec as YAML). */}}
{{- define "pgoutbox.merged" -}}
{{- $spec := index . 1 | fromYaml -}}
{{- with $spec.Error }}{{ fail . }}{{ end -}}
{{- $extra := deepCopy (index . 0).Values.podSpec -}}
{{- range $key := list "volumes" "imagePullSecrets" -}}
{{- if hasKey $extra $key -}}
{{- $_ := set $extra $key (concat (get $spec $key | default list) (get $extra $key | default list)) -}}
{{- end -}}
{{- end -}}
{{- mergeOverwrite $spec $extra | toYaml -}}
{{- end }}

{{/* Takes (root, names of Secrets) for a job, which covers all shards, and (root, names of Secrets, index) for a relay. */}}
{{- define "pgoutbox.container" -}}
{{- $root := index . 0 -}}
image: {{ printf "%s:%s" $root.Values.image.repository ($root.Values.image.tag | default $root.Chart.AppVersion) | quote }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
env:
  # Also applies to commands such as `kubectl exec … -- pgoutbox status`.
  - {name: PGOUTBOX_CONFIG, value: /etc/pgoutbox/pgoutbox.yaml}
  # The relay listens on every address of this family, which is the one that the probes use.
  - {name: PGOUTBOX_POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
  {{- /* Only a relay has an index. After `helm upgrade --reuse-values`, `stayHalted` can be missing, which means true. */}}
  {{- if and (slice . 2) (ne (toString $root.Values.stayHalted) "false") }}
  - {name: PGOUTBOX_STAY_HALTED, value: "true"}
  {{- end }}
  {{- if gt (int $root.Values.shards) 1 }}
  - {name: PGOUTBOX_SHARDS, value: {{ int $root.Values.shards | quote }}}
  {{- range slice . 2 }}
  - {name: PGOUTBOX_SHARD, value: {{ quote . }}}
  {{- end }}
  {{- end }}
  {{- with $root.Values.env }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- $sources := $root.Values.envFrom }}
{{- range index . 1 | compact }}
{{- $sources = append $sources (dict "secretRef" (dict "name" .)) }}
{{- end }}
{{- with $sources }}
envFrom: {{- toYaml . | nindent 2 }}
{{- end }}
volumeMounts:
  - {name: config, mountPath: /etc/pgoutbox, readOnly: true}
  {{- with $root.Values.extraVolumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* Seconds for a stop: the brokers' acknowledgements may take `grace_period`; then the slot and the connections. */}}
{{- define "pgoutbox.grace" -}}
{{- $grace := (include "pgoutbox.config.json" . | fromJson).grace_period | default "25s" | toString -}}
{{- if regexMatch "^[0-9]+ *(ms|s|m|h)$" $grace -}}
{{- $seconds := dict "ms" 0.001 "s" 1.0 "m" 60.0 "h" 3600.0 -}}
{{- mulf (regexFind "^[0-9]+" $grace) (get $seconds (regexFind "[a-z]+$" $grace)) | ceil | int | add 10 -}}
{{- else -}}
{{- $message := "write `grace_period` as a duration such as `25s`, or set `podSpec.terminationGracePeriodSeconds`" -}}
{{- required $message .Values.podSpec.terminationGracePeriodSeconds | int -}}
{{- end -}}
{{- end }}
