{{- /* Refuses `drop.enabled: true`. Whoever sets it expects an uninstall to remove the slot, and would
       not notice that the slot stays and retains WAL. */}}
{{- if (.Values.drop | default dict).enabled }}
{{- /* A dependency's templates are in PARENT/charts/ALIAS/templates, and its values are under ALIAS. */}}
{{- $aliases := .Template.BasePath | trimSuffix "/templates" | splitList "/charts/" | rest }}
{{- $value := append $aliases "drop.enabled" | join "." }}
{{- fail (join "\n" (list
  (printf "`%s` is not supported, because a failed install would run its hook too, and drop a slot that is still needed." $value)
  (printf "Set it to false in your values, or add `--set %s=false`. `helm uninstall` then leaves the slot, which retains WAL." $value)
  "To retire the relay, first run `pgoutbox drop` in the administrator's Job, as \"Uninstall\" in docs/kubernetes.md shows.")) }}
{{- end }}
