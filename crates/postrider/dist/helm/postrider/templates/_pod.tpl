{{/* The parts that the relays and the jobs share. Each takes an entry of "postrider.databases". */}}

{{- define "postrider.pod" -}}
automountServiceAccountToken: false
{{- /* Service links could inject POSTRIDER_* variables, which look like configuration. */}}
enableServiceLinks: false
securityContext: {{- toYaml .podSecurityContext | nindent 2 }}
{{- range $key, $value := pick . "imagePullSecrets" "nodeSelector" "tolerations" "affinity" "priorityClassName" "serviceAccountName" }}
{{- if $value }}
{{ toYaml (dict $key $value) }}
{{- end }}
{{- end }}
volumes:
  - name: configuration
    projected:
      defaultMode: 0440
      sources:
        - configMap:
            name: {{ .fullname }}
        {{- range $file, $secret := omit .secrets "postgresUrl" "rabbitmqUrl" }}
        {{- with $secret }}
        - secret:
            name: {{ quote .name }}
            items:
              - {key: {{ quote .key }}, path: {{ kebabcase $file }}}
        {{- end }}
        {{- end }}
  {{- with .volumes }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}

{{- define "postrider.container" -}}
image: "{{ .image.repository }}:{{ .image.tag }}"
imagePullPolicy: {{ .image.pullPolicy }}
env:
  - {name: POSTRIDER_CONFIG, value: /etc/postrider/postrider.toml}
  - {name: POSTRIDER_HTTP_LISTEN, value: {{ dig "http" "listen" "" .config | default "0.0.0.0:9465" | quote }} }
  {{- range $key, $secret := .secrets }}
  {{- if and $secret (hasSuffix "Url" $key) }}
  - name: POSTRIDER_{{ snakecase $key | upper }}
    valueFrom:
      secretKeyRef: {{ toJson $secret }}
  {{- else if $secret }}
  - name: POSTRIDER_{{ snakecase $key | upper }}_FILE
    value: /etc/postrider/{{ kebabcase $key }}
  {{- end }}
  {{- end }}
  {{- with .env }}{{ toYaml . | nindent 2 }}{{ end }}
resources: {{- toYaml .resources | nindent 2 }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
terminationMessagePolicy: FallbackToLogsOnError
volumeMounts:
  - {name: configuration, mountPath: /etc/postrider, readOnly: true}
  {{- with .volumeMounts }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}

{{- define "postrider.metadata" -}}
name: {{ .fullname }}
labels: {{- toYaml .labels | nindent 2 }}
{{- end }}
