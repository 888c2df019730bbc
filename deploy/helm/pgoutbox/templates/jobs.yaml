{{- /* A job's pod before `podSpec` is merged; takes (root, name, name of the ServiceAccount, arguments). */}}
{{- define "pgoutbox.job" -}}
{{- $root := index . 0 -}}
{{- $args := index . 3 -}}
# With OnFailure, Kubernetes would delete the failed pod and its log.
restartPolicy: Never
{{ include "pgoutbox.pod" . }}
containers:
  - name: {{ first $args }}
    args: {{ toJson $args }}
    {{- include "pgoutbox.container" (list $root (list $root.Values.existingSecret $root.Values.adminSecret)) | nindent 4 }}
{{- end }}

{{- /* `init` before the relays, since they exit without a slot; `drop` after them, since it refuses while one has the slot.
   `reshard` before `init`, which refuses a count that differs from the stored one.
   The ConfigMap and the ServiceAccount of the relays are not there yet, or not any more. */}}
{{- $hooks := dict "init" "pre-install,pre-upgrade" "reshard" "pre-upgrade" "drop" "post-delete" }}
{{- range $command, $hook := $hooks }}
{{- $job := index $.Values $command }}
{{- if $job.enabled }}
{{- $name := printf "%s-%s" (include "pgoutbox.name" $) $command }}
{{- $isReshard := eq $command "reshard" }}
{{- $args := $isReshard | ternary (list $command "--to" (int $.Values.shards | toString)) (list $command) }}
{{- $prerequisite := dict
  "helm.sh/hook" $hook
  "helm.sh/hook-weight" ($isReshard | ternary "-3" "-1")
  "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $account := include "pgoutbox.serviceAccount.name" $ }}
{{- if $.Values.serviceAccount.create }}
{{- $account = printf "%s-%s" $account $command }}
---
{{ include "pgoutbox.serviceAccount" (list $ $account) }}
  annotations: {{- merge (dict) $prerequisite $.Values.serviceAccount.annotations | toYaml | nindent 4 }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  annotations: {{- toYaml $prerequisite | nindent 4 }}
data:
  pgoutbox.yaml: {{ include "pgoutbox.config.value" $ }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  annotations:
    helm.sh/hook: {{ $hook }}
    {{- if $isReshard }}
    helm.sh/hook-weight: "-2"
    {{- end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  template:
    {{- if or $.Values.podLabels $.Values.podAnnotations }}
    metadata:
      labels: {{- toYaml $.Values.podLabels | nindent 8 }}
      annotations: {{- toYaml $.Values.podAnnotations | nindent 8 }}
    {{- end }}
    {{- $pod := include "pgoutbox.job" (list $ $name $account (concat $args $job.args)) }}
    spec: {{- include "pgoutbox.merged" (list $ $pod) | nindent 6 }}
{{- end }}
{{- end }}
