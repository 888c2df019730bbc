{{- /* A hook's Job with its own Secret and ServiceAccount, because those of the relays may not
       exist when it runs. All three have the same phases. It takes a map with `root`, `suffix`,
       `phases`, `weight`, `annotations`, `container`, `args`, `env`, `backoffLimit` and, with
       `relays`, their `files`. `annotations` replace the chart's, and an empty `helm.sh/hook` among
       them makes all three ordinary objects.

       `helm.sh/hook-output-log-policy` is no default, because Flux's helm-controller panics on it
       (fluxcd/helm-controller#1562). A chart cannot tell that Flux installs it from another cluster. */}}
{{- define "pgoutbox.hook" -}}
{{- $name := printf "%s-%s" (include "pgoutbox.name" .root) .suffix }}
{{- $defaults := dict
  "helm.sh/hook" .phases
  "helm.sh/hook-weight" (toString .weight)
  "helm.sh/hook-delete-policy" "before-hook-creation" }}
{{- $annotations := mergeOverwrite $defaults (.annotations | default dict) }}
{{- if not (get $annotations "helm.sh/hook") }}{{ $_ := unset $annotations "helm.sh/hook" }}{{ end }}
{{- $prerequisite := mergeOverwrite (omit $annotations "helm.sh/hook-output-log-policy") (dict
  "helm.sh/hook-weight" (sub (get $annotations "helm.sh/hook-weight" | atoi) 1 | toString)
  "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded") }}
{{- $account := include "pgoutbox.serviceAccount.name" .root }}
{{- if .root.Values.serviceAccount.create }}
{{- $account = printf "%s-%s" $account .suffix }}
---
{{ include "pgoutbox.serviceAccount" (list .root $account) }}
  annotations: {{- merge (dict) $prerequisite .root.Values.serviceAccount.annotations | toYaml | nindent 4 }}
{{- end }}
{{- $secret := printf "%s-relays" $name }}
---
{{- if .files }}
{{ include "pgoutbox.relays.secret" (list .root $secret $prerequisite .files) }}
{{- else }}
{{- $secret = include "pgoutbox.config.secretName" (list .root $name) }}
{{ include "pgoutbox.config.secret" (list .root $secret $prerequisite) }}
{{- end }}
{{- $_ := set . "configSecret" $secret }}
{{- $_ := set . "account" $account }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "pgoutbox.job.name" (list .root .suffix) }}
  labels: {{- include "pgoutbox.labels" .root | nindent 4 }}
  annotations: {{- toYaml $annotations | nindent 4 }}
spec: {{- include "pgoutbox.job" . | nindent 2 }}
{{- end }}

{{- /* `init` runs before the relays, which need its slot. `reshard` runs before `init`, which refuses
       a count that differs from the stored one. */}}
{{- $hooks := dict "init" "pre-install,pre-upgrade" "reshard" "pre-upgrade" }}
{{- range $command, $phases := $hooks }}
{{- $values := index $.Values $command }}
{{- $files := dict }}
{{- if and $values.enabled $.Values.relays }}{{ $files = include "pgoutbox.relays.initFiles" $ | fromJson }}{{ end }}
{{- if and $values.enabled (or $files (not $.Values.relays)) (not $.Values.prometheus.rulesOnly) }}
{{- $isReshard := eq $command "reshard" }}
{{- $args := $isReshard | ternary (list $command "--to" (int $.Values.shards | toString)) (list $command) }}
{{- /* Argo CD runs `pre-upgrade` hooks at the first sync too, when there is no relay to reshard. It always
       renders an install, so Helm's upgrades still fail for a mistyped slot. The variable sets
       `--if-exists`, which `args` may have too, and a flag cannot be repeated. */}}
{{- $env := and $isReshard $.Release.IsInstall | ternary (dict "PGOUTBOX_RESHARD_IF_EXISTS" "true") dict }}
{{- /* After `helm upgrade --reuse-values`, `backoffLimit` can be missing. */}}
{{- include "pgoutbox.hook" (dict
  "root" $ "suffix" $command "phases" $phases "weight" ($isReshard | ternary -2 0) "annotations" $values.annotations
  "container" $command "args" (concat $args $values.args) "env" $env "files" $files
  "backoffLimit" (dig "backoffLimit" 1 $values)) }}
{{- end }}
{{- end }}

{{- /* A change of `relays` starts no rollout that could fail. Without this hook, Helm would install an
       invalid file, and its relay would stop at the next restart of the pods. After `helm upgrade
       --reuse-values`, `validate` can be missing, which means enabled. */}}
{{- $validate := .Values.validate | default dict }}
{{- if and .Values.relays (dig "enabled" true $validate) (not .Values.prometheus.rulesOnly) }}
{{- include "pgoutbox.hook" (dict
  "root" . "suffix" "validate" "phases" "pre-upgrade" "weight" -2 "annotations" $validate.annotations
  "container" "validate" "args" (list "config" "validate") "env" dict
  "files" (include "pgoutbox.relays.files" . | fromJson) "backoffLimit" 0) }}
{{- end }}
