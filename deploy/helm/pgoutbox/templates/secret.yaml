{{- /* The configuration of the relays. Helm, Argo CD and a Flux Kustomization would delete the
       previous Secret without waiting for the rollout. The old pods need it to restart if that
       rollout fails, so each tool is told to keep it. `IgnoreExtraneous` stops Argo CD from
       reporting a kept Secret as out of sync. The Secret of `relays` has no versions to keep. */}}
{{- if .Values.prometheus.rulesOnly }}
{{- else if .Values.relays }}
{{- $annotations := dict "pgoutbox/init-checksum" (include "pgoutbox.relays.initChecksum" .) }}
{{- $files := include "pgoutbox.relays.files" . | fromJson }}
{{ include "pgoutbox.relays.secret" (list . (include "pgoutbox.config.relaySecretName" .) $annotations $files) }}
{{- else }}
{{- $keep := dict
  "helm.sh/resource-policy" "keep"
  "argocd.argoproj.io/sync-options" "Prune=false"
  "argocd.argoproj.io/compare-options" "IgnoreExtraneous"
  "kustomize.toolkit.fluxcd.io/prune" "disabled" }}
{{ include "pgoutbox.config.secret" (list . (include "pgoutbox.config.relaySecretName" .) $keep) }}
{{- end }}
