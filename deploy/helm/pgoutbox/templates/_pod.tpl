{{/* What the pods of relays and Jobs have in common. */}}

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

{{/* Takes (root, name of the Secret with the configuration, name of the ServiceAccount). */}}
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
  {{- /* OpenShift assigns a user, and refuses a pod that names another. Elsewhere, `runAsNonRoot`
         needs a numeric user, which a custom image may lack. */}}
  {{- if not ($root.Capabilities.APIVersions.Has "security.openshift.io/v1") }}
  runAsUser: 10001
  runAsGroup: 10001
  {{- end }}
  seccompProfile: {type: RuntimeDefault}
volumes:
  # Relative paths resolve in this directory, so `${file:ca.crt}` reads a key of the Secret.
  - name: config
    projected:
      sources:
        - secret: {name: {{ index . 1 | quote }}}
        {{- range list $root.Values.existingSecret $root.Values.filesSecret | compact | uniq }}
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

{{/* Takes (root, names of the Secrets whose keys become variables, further variables). */}}
{{- define "pgoutbox.container" -}}
{{- $root := index . 0 -}}
image: {{ printf "%s:%s" $root.Values.image.repository ($root.Values.image.tag | default $root.Chart.AppVersion) | quote }}
{{- with $root.Values.image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
resources: {{- toYaml $root.Values.resources | nindent 2 }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
env:
  # Also applies to commands such as `kubectl exec … -- pgoutbox status`.
  - {name: PGOUTBOX_CONFIG, value: /etc/pgoutbox/{{ empty $root.Values.relays | ternary "pgoutbox.yaml" "relays" }}}
  # The relay listens on every address of this family, which is the one that the probes use.
  - {name: PGOUTBOX_POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
  {{- if gt (int $root.Values.shards) 1 }}
  - {name: PGOUTBOX_SHARDS, value: {{ int $root.Values.shards | quote }}}
  {{- end }}
  {{- range $name, $value := index . 2 }}
  - {name: {{ $name }}, value: {{ quote $value }}}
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
  {{- if $root.Values.relays }}
  # These are the same files, so that both `${file:KEY}` and /etc/pgoutbox/KEY work as with `config`.
  - {name: config, mountPath: /etc/pgoutbox/relays, readOnly: true}
  {{- end }}
  {{- with $root.Values.extraVolumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* The spec of a Job that runs one command with `adminSecret`, for all shards. It takes a map with
     `root`, `container`, `args`, `env`, `configSecret`, `account` and `backoffLimit`. */}}
{{- define "pgoutbox.job" -}}
{{- /* After `helm upgrade --reuse-values`, `jobs` can be missing. */ -}}
{{- $jobs := .root.Values.jobs | default dict -}}
backoffLimit: {{ int .backoffLimit }}
{{- with $jobs.activeDeadlineSeconds }}
activeDeadlineSeconds: {{ int . }}
{{- end }}
# The log stays for a day. Helm does not remove a hook when it uninstalls the release.
ttlSecondsAfterFinished: 86400
template:
  metadata:
    {{- /* With the relays' labels, their Services and disruption budgets would include this pod. */}}
    {{- $label := dict "pgoutbox/job-of" (include "pgoutbox.name" .root) }}
    {{- $labels := include "pgoutbox.podLabels" .root | fromYaml }}
    labels: {{- mergeOverwrite $labels ($jobs.podLabels | default dict) $label | toYaml | nindent 6 }}
    {{- with mergeOverwrite (dict) (.root.Values.podAnnotations | default dict) ($jobs.podAnnotations | default dict) }}
    annotations: {{- toYaml . | nindent 6 }}
    {{- end }}
  spec: {{- include "pgoutbox.merged" (list .root (include "pgoutbox.job.pod" .)) | nindent 4 }}
{{- end }}

{{/* The pod of such a Job before `podSpec` is merged. */}}
{{- define "pgoutbox.job.pod" -}}
{{- $secrets := list .root.Values.existingSecret .root.Values.adminSecret -}}
# With OnFailure, Kubernetes would delete the failed pod and its log.
restartPolicy: Never
{{ include "pgoutbox.pod" (list .root .configSecret .account) }}
containers:
  - name: {{ .container }}
    args: {{ toJson .args }}
    {{- include "pgoutbox.container" (list .root $secrets .env) | nindent 4 }}
{{- end }}
