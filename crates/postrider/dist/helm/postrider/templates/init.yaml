{{- /*
The job runs before the release's objects are created or changed, so it has its own ConfigMap. Entry names contain no
dot, so the suffix cannot collide with another entry. The component label keeps the job's pod out of the relays' selectors.
*/}}
{{- range include "postrider.databases" . | fromJsonArray }}
{{- if .init.enabled }}
{{- $job := print .fullname "-init" }}
{{- $_ := set . "fullname" (print .fullname ".init") }}
{{- $_ = set .labels "app.kubernetes.io/component" "init" }}
{{- if .init.urlSecret }}
  {{- $_ = set .secrets "postgresUrl" .init.urlSecret }}
  {{- $_ = unset .secrets "postgresPassword" }}
  {{- $_ = set .config "postgres" (omit (.config.postgres | default dict) "url" "password_file") }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "postrider.metadata" . | nindent 2 }}
  namespace: {{ quote $.Release.Namespace }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  postrider.toml: |
    {{- include "postrider.toml" .config | trim | nindent 4 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "postrider.metadata" (dict "fullname" $job "labels" .labels) | nindent 2 }}
  namespace: {{ quote $.Release.Namespace }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "0"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 3
  activeDeadlineSeconds: {{ int .init.activeDeadlineSeconds }}
  template:
    metadata:
      labels: {{- merge dict .labels .podLabels | toYaml | nindent 8 }}
      annotations: {{- toYaml .podAnnotations | nindent 8 }}
    spec:
      {{- include "postrider.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: init
          args:
            - init
            {{- with .source }}
            - --source={{ . }}
            {{- end }}
            {{- with .init.args }}{{ toYaml . | nindent 12 }}{{ end }}
          {{- include "postrider.container" . | nindent 10 }}
{{- end }}
{{- end }}
