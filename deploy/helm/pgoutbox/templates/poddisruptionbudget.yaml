apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "pgoutbox.name" . }}
  labels: {{- include "pgoutbox.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  # Pods that are unready during a broker outage must not block eviction.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "pgoutbox.selector" . | nindent 6 }}
