apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "pgoutbox.name" . }}
  labels: {{- include "pgoutbox.labels" . | nindent 4 }}
data:
  pgoutbox.yaml: {{ include "pgoutbox.config.value" . }}
