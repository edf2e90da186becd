{{- range include "postrider.databases" . | fromJsonArray }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "postrider.metadata" . | nindent 2 }}
  namespace: {{ quote $.Release.Namespace }}
data:
  postrider.toml: |
    {{- include "postrider.toml" .config | trim | nindent 4 }}
{{- end }}
