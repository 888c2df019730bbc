{{/* `init` before the relays, since they exit without a slot; `drop` after them, since it refuses while one has the slot.
   `reshard` before `init`, which refuses a count that differs from the stored one.
   The ConfigMap of the relays is not there yet, or not any more. */}}
{{- $hooks := dict "init" "pre-install,pre-upgrade" "reshard" "pre-upgrade" "drop" "post-delete" }}
{{- range $command, $hook := $hooks }}
{{- $job := index $.Values $command }}
{{- if $job.enabled }}
{{- $name := printf "%s-%s" (include "pgoutbox.name" $) $command }}
{{- $isReshard := eq $command "reshard" }}
{{- $args := $isReshard | ternary (list $command "--to" (int $.Values.shards | toString)) (list $command) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-weight: {{ $isReshard | ternary "-3" "-1" | quote }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  pgoutbox.yaml: | {{- include "pgoutbox.config" $ | nindent 4 }}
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
    spec:
      restartPolicy: OnFailure
      {{- include "pgoutbox.pod" (list $ $name) | nindent 6 }}
      containers:
        - name: {{ $command }}
          args: {{ concat $args $job.args | toJson }}
          {{- include "pgoutbox.container" (list $) | nindent 10 }}
          envFrom:
            {{- range compact (list $.Values.existingSecret $.Values.adminSecret) }}
            - secretRef: {name: {{ . }}}
            {{- end }}
{{- end }}
{{- end }}
