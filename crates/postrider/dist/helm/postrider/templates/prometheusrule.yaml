{{- if .Values.prometheusRule.enabled }}
{{- $rules := .Files.Get "postrider.rules.yml" }}
{{- with .Values.prometheusRule.runbookUrl }}
{{- $rules = replace "file:///usr/share/doc/postrider/docs/runbook.md" . $rules }}
{{- end }}
{{- $labels := dict "app.kubernetes.io/name" "postrider" "app.kubernetes.io/instance" .Release.Name }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- mergeOverwrite $labels .Values.prometheusRule.labels | toYaml | nindent 4 }}
spec: {{- $rules | nindent 2 }}
{{- end }}
