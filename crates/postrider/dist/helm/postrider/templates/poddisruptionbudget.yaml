{{- range include "postrider.databases" . | fromJsonArray }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "postrider.metadata" . | nindent 2 }}
  namespace: {{ quote $.Release.Namespace }}
spec:
  maxUnavailable: 1
  # A relay is unready while a server is down, and that must not block the draining of a node.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- toYaml .selector | nindent 6 }}
{{- end }}
