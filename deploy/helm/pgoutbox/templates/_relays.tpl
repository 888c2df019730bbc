{{/* The directory of relays that the values `relays`, `base`, `fleet` and `retired` describe. */}}

{{/* Fails for values that need `relays`, or that contradict it. */}}
{{- define "pgoutbox.relays.refuseConflicts" -}}
{{- $values := .Values -}}
{{- if not $values.relays -}}
  {{- range $key := list "base" "fleet" "retired" -}}
    {{- if get $values $key }}{{ fail (printf "`%s` applies only to `relays`: remove it" $key) }}{{ end -}}
  {{- end -}}
{{- else if $values.config -}}
  {{- fail "`config` and `relays` exclude each other: move `config` to an entry of `relays`" -}}
{{- else if or (gt (int $values.shards) 1) $values.reshard.enabled -}}
  {{- fail "`relays` cannot have `shards` or `reshard`: install a sharded relay as a release of its own, with `config`" -}}
{{- else if eq (toString $values.stayHalted) "false" -}}
  {{- fail "a halted relay of `relays` always stays up: remove `stayHalted`" -}}
{{- else -}}
  {{- $running := $values.relays -}}
  {{- range $name := $values.retired -}}
    {{- if not (hasKey $values.relays $name) }}{{ fail (printf "`retired` lists `%s`, which is not in `relays`: remove it there too" $name) }}{{ end -}}
    {{- $running = omit $running $name -}}
  {{- end -}}
  {{- if not $running }}{{ fail "`retired` lists every relay: to stop the last one, set `replicas: 0` instead" }}{{ end -}}
{{- end -}}
{{- end }}

{{/* Takes (a value's name, the value as text or a map, top-level keys to add unless it has them), and
     returns its file. The keys follow a text, so that the relay's errors have the text's line numbers. */}}
{{- define "pgoutbox.relays.file" -}}
{{- $label := index . 0 -}}
{{- $value := index . 1 -}}
{{- $defaults := index . 2 -}}
{{- include "pgoutbox.config.refuseNull" (list $label $value) -}}
{{- if kindIs "string" $value -}}
  {{- $given := fromYaml $value -}}
  {{- with $given.Error }}{{ fail (printf "`%s` is not a valid YAML map: %s" $label .) }}{{ end -}}
  {{- range $key, $default := $defaults -}}
    {{- if not (hasKey $given $key) -}}
      {{- $value = printf "%s\n%s: %s\n" (trimSuffix "\n" $value) $key (toJson $default) -}}
      {{- if not (hasKey (fromYaml $value) $key) -}}
        {{- fail (printf "the chart cannot append `%s` to the text of `%s`: write its top level as one unindented key per line" $key $label) -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
  {{- $value -}}
{{- else -}}
  {{- mergeOverwrite (deepCopy $defaults) $value | toYaml -}}
{{- end -}}
{{- end }}

{{/* `_fleet.yaml`. Without `http.listen`, the port is bound on every address of the pod's IP family. */}}
{{- define "pgoutbox.relays.fleetFile" -}}
{{- include "pgoutbox.relays.file" (list "fleet" (.Values.fleet | default dict) (dict "http" dict)) -}}
{{- end }}

{{/* A JSON map from each file's name to its text. */}}
{{- define "pgoutbox.relays.files" -}}
{{- $files := dict "_fleet.yaml" (include "pgoutbox.relays.fleetFile" .) -}}
{{- $shared := dict -}}
{{- with .Values.base -}}
  {{- $_ := set $files "_base.yaml" (include "pgoutbox.relays.file" (list "base" . dict)) -}}
  {{- $_ := set $shared "extends" "_base.yaml" -}}
{{- end -}}
{{- range $name, $value := .Values.relays -}}
  {{- $text := include "pgoutbox.relays.file" (list (printf "relays.%s" $name) $value (merge (dict "name" $name) $shared)) -}}
  {{- if ne (toString (fromYaml $text).name) $name -}}
    {{- fail (printf "`relays.%s` has another `name`: use that name as its key, because it is part of the deduplication IDs" $name) -}}
  {{- end -}}
  {{- /* A file whose name starts with `_` does not run, but `pgoutbox drop` can still read it. */ -}}
  {{- $prefix := has $name ($.Values.retired | default list) | ternary "_retired-" "" -}}
  {{- $_ := set $files (printf "%s%s.yaml" $prefix $name) $text -}}
{{- end -}}
{{- toJson $files -}}
{{- end }}

{{/* What all files of `init` depend on. It is empty while that hook is off, so that turning it on
     sets up every relay. */}}
{{- define "pgoutbox.relays.initChecksum" -}}
{{- if .Values.init.enabled }}{{ list .Values.init .Values.base | toJson | sha256sum | trunc 10 }}{{ end -}}
{{- end }}

{{/* The files that `init` gets, as JSON, and none if it has nothing to do. It skips the relays that
     the cluster's Secret already has unchanged, so that one unreachable database does not block every
     upgrade. That Secret changes only after the hook has succeeded, which is not true of an ordinary
     Job. `helm template`, and thus Argo CD, cannot see it. */}}
{{- define "pgoutbox.relays.initFiles" -}}
{{- $secret := lookup "v1" "Secret" .Release.Namespace (include "pgoutbox.config.relaySecretName" .) | default dict -}}
{{- $isHook := dig "annotations" "helm.sh/hook" "unchanged" .Values.init -}}
{{- $isComparable := eq (dig "metadata" "annotations" "pgoutbox/init-checksum" "" $secret) (include "pgoutbox.relays.initChecksum" .) -}}
{{- $applied := and $isHook $isComparable $secret.data | default dict -}}
{{- $files := dict -}}
{{- $hasWork := false -}}
{{- range $file, $text := include "pgoutbox.relays.files" . | fromJson -}}
  {{- if hasPrefix "_" $file -}}
    {{- $_ := set $files $file $text -}}
  {{- else if ne (get $applied $file) (b64enc $text) -}}
    {{- $_ := set $files $file $text -}}
    {{- $hasWork = true -}}
  {{- end -}}
{{- end -}}
{{- $hasWork | ternary $files dict | toJson -}}
{{- end }}

{{/* Takes (root, name, annotations, files). The Secret is mutable, so the kubelet updates the files
     of running pods. */}}
{{- define "pgoutbox.relays.secret" -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ index . 1 }}
  labels: {{- include "pgoutbox.labels" (index . 0) | nindent 4 }}
  annotations: {{- index . 2 | toYaml | nindent 4 }}
type: Opaque
data:
  {{- range $file, $text := index . 3 }}
  {{ quote $file }}: {{ b64enc $text | quote }}
  {{- end }}
{{- end }}

{{/* The settings that a reload cannot change. As an annotation of the pods, this starts a rollout. */}}
{{- define "pgoutbox.relays.listenerChecksum" -}}
{{- $http := (include "pgoutbox.config.json" . | fromJson).http -}}
{{- if not (kindIs "map" $http) }}{{ $http = dict "listen" $http }}{{ end -}}
{{- pick $http "listen" "tls" | toJson | sha256sum | trunc 10 -}}
{{- end }}
