{{- range include "postrider.databases" . | fromJsonArray }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "postrider.metadata" . | nindent 2 }}
  namespace: {{ quote $.Release.Namespace }}
spec:
  replicas: {{ .replicas }}
  strategy: {{- toYaml .strategy | nindent 4 }}
  selector:
    matchLabels: {{- toYaml .selector | nindent 6 }}
  template:
    metadata:
      labels: {{- merge dict .labels .podLabels | toYaml | nindent 8 }}
      annotations:
        checksum/config: {{ toJson .config | sha256sum | quote }}
        {{- with .podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- include "postrider.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ div (dig "limits" "drain_timeout_ms" 10000 .config) 1000 | add 20 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- toYaml .selector | nindent 14 }}
      containers:
        - name: postrider
          args: [run]
          {{- include "postrider.container" . | nindent 10 }}
          ports:
            - {name: http, containerPort: 9465}
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: "/readyz?standby=ok", port: http}
            periodSeconds: 5
            timeoutSeconds: 5
{{- end }}
