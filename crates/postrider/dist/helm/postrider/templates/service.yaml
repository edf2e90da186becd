{{- range include "postrider.databases" . | fromJsonArray }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "postrider.metadata" . | nindent 2 }}
  namespace: {{ quote $.Release.Namespace }}
spec:
  selector: {{- toYaml .selector | nindent 4 }}
  ports:
    - {name: http, port: 9465, targetPort: http}
  # Relays that are not ready must be scraped too.
  publishNotReadyAddresses: true
{{- end }}
