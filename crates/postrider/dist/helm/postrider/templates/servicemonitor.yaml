{{- if .Values.serviceMonitor.enabled }}
{{- range include "postrider.databases" . | fromJsonArray }}
{{- $_ := mergeOverwrite .labels $.Values.serviceMonitor.labels }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "postrider.metadata" . | nindent 2 }}
  namespace: {{ quote $.Release.Namespace }}
spec:
  selector:
    matchLabels: {{- toYaml .selector | nindent 6 }}
  endpoints:
    - port: http
      interval: {{ $.Values.serviceMonitor.interval }}
      # Alerts then show the entry's name, which survives a change of the database's address.
      relabelings:
        - {action: replace, targetLabel: database, replacement: {{ quote .name }}}
      {{- with .secrets.httpToken }}
      authorization:
        credentials: {{ toJson . }}
      {{- end }}
{{- end }}
{{- end }}
