{{- /*
The jobs run before the release's objects are created or changed, so each has its own ConfigMap. Entry names contain no
dot, so the suffix cannot collide with another entry. The component label keeps a job's pod out of the relays' selectors.
*/}}
{{- range $weight, $step := list "init" "apply" }}
{{- range include "postrider.databases" $ | fromJsonArray }}
{{- $isApply := eq $step "apply" }}
{{- $settings := get . $step }}
{{- if and $settings.enabled (or (not $isApply) .config.consumer) }}
{{- $job := print .fullname "-" $step }}
{{- $_ := set . "fullname" (print .fullname "." $step) }}
{{- $_ = set .labels "app.kubernetes.io/component" $step }}
{{- $env := .env }}
{{- range $name, $secret := dict "PGPASSWORD" $settings.passwordSecret "POSTRIDER_RABBITMQ_MANAGEMENT_URL" $settings.managementUrlSecret }}
  {{- if $secret }}
    {{- $env = append $env (dict "name" $name "valueFrom" (dict "secretKeyRef" $secret)) }}
  {{- end }}
{{- end }}
{{- $_ = set . "env" $env }}
{{- if and .init.urlSecret (not $settings.passwordSecret) }}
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
    helm.sh/hook-weight: {{ quote $weight }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 3
  activeDeadlineSeconds: {{ int $settings.activeDeadlineSeconds }}
  template:
    metadata:
      labels: {{- merge dict .labels .podLabels | toYaml | nindent 8 }}
      annotations: {{- toYaml .podAnnotations | nindent 8 }}
    spec:
      {{- include "postrider.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: {{ $step }}
          args:
            {{- if $isApply }}
            - consumers
            {{- end }}
            - {{ $step }}
            {{- if and .source (not $isApply) }}
            - --source={{ .source }}
            {{- end }}
            {{- with $settings.args }}{{ toYaml . | nindent 12 }}{{ end }}
          {{- include "postrider.container" . | nindent 10 }}
{{- end }}
{{- end }}
{{- end }}
