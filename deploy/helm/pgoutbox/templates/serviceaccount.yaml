{{- if .Values.serviceAccount.create }}
{{ include "pgoutbox.serviceAccount" (list . (include "pgoutbox.serviceAccount.name" .)) }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
