{{/* The validated entries of .Values.databases as JSON, each with the defaults, its object name and its labels. */}}
{{- define "postrider.databases" -}}
{{- $all := list }}
{{- $names := dict }}
{{- $slots := dict }}
{{- range .Values.databases }}
  {{- $db := mergeOverwrite (dict "config" dict "secrets" dict "apply" dict) (deepCopy $.Values.defaults) (deepCopy .) }}
  {{- $_ := set $db "fullname" (printf "%s-%s" $.Release.Name .name) }}
  {{- $_ = set $db "selector" (dict "app.kubernetes.io/name" "postrider" "app.kubernetes.io/instance" $.Release.Name "app.kubernetes.io/component" "relay" "postrider/database" .name) }}
  {{- $_ = set $db "labels" (merge (dict "app.kubernetes.io/managed-by" $.Release.Service) $db.selector) }}
  {{- $_ = set $db.image "tag" ($db.image.tag | default $.Chart.AppVersion) }}
  {{- range $server := list "postgres" "rabbitmq" }}
    {{- if get $db.secrets (print $server "Url") }}
      {{- $_ = set $db.config $server (omit (get $db.config $server | default dict) "url" "urls") }}
    {{- end }}
  {{- end }}
  {{- include "postrider.validate" $db }}
  {{- if hasKey $names .name }}
    {{- fail (printf "database %s is listed twice: give each entry its own name" .name) }}
  {{- end }}
  {{- $_ = set $names .name true }}
  {{- $url := $db.secrets.postgresUrl | default (dig "postgres" "url" "" $db.config) }}
  {{- $slot := toJson (list $url (dig "postgres" "slot" "postrider" $db.config) $db.env) }}
  {{- with get $slots $slot }}
    {{- fail (printf "databases %s and %s would read the same slot: change postgres.url or postgres.slot" . $db.name) }}
  {{- end }}
  {{- $_ = set $slots $slot .name }}
  {{- $all = append $all $db }}
{{- end }}
{{- toJson $all }}
{{- end }}

{{/* Checks one merged entry for the mistakes that the schema cannot express. */}}
{{- define "postrider.validate" -}}
{{- if gt (len .fullname) 58 }}
  {{- fail (printf "%s is longer than 58 characters: shorten the name of the release or the database" .fullname) }}
{{- end }}
{{- range $server := list "postgres" "rabbitmq" }}
  {{- $section := get $.config $server | default dict }}
  {{- if not (or $section.url $section.urls (get $.secrets (print $server "Url"))) }}
    {{- fail (printf "database %s has no %s URL: set config.%s.url or secrets.%sUrl" $.name $server $server $server) }}
  {{- end }}
  {{- if include "postrider.hasPassword" $section }}
    {{- fail (printf "database %s would store a password in a ConfigMap: use secrets.%sPassword or secrets.%sUrl" $.name $server $server) }}
  {{- end }}
{{- end }}
{{- range .config.consumer }}
  {{- if include "postrider.hasPassword" . }}
    {{- fail (printf "database %s would store a password in a ConfigMap: name only the database in inbox, or use inbox_password_file" $.name) }}
  {{- end }}
{{- end }}
{{- if and .config.consumer .apply.enabled (gt (len .fullname) 57) }}
  {{- fail (printf "%s-apply is too long for a job: shorten the name of the release or the database, or unset apply.enabled" .fullname) }}
{{- end }}
{{- if not (has (dig "http" "listen" "" .config | default "0.0.0.0:9465") (list "0.0.0.0:9465" "[::]:9465")) }}
  {{- fail (printf "database %s sets config.http.listen: remove it or use [::]:9465 for IPv6, because the probes use port 9465" .name) }}
{{- end }}
{{- if and .source (not .init.enabled) }}
  {{- fail (printf "database %s sets source, which only the init job applies: remove it or set init.enabled" .name) }}
{{- end }}
{{- end }}

{{/* Is not empty if a section of the configuration has a password, even one in a form that the relay would refuse. */}}
{{- define "postrider.hasPassword" -}}
{{- range $key, $value := . }}
  {{- if and $value (hasSuffix "password" $key) }}yes{{ end }}
  {{- if has $key (list "url" "urls" "management_url" "inbox") }}
    {{- range kindIs "slice" $value | ternary $value (list $value) }}
      {{- $text := toString . }}
      {{- $address := regexReplaceAll `^[\w:+]*://|\?\w+=.*` $text "" }}
      {{- if or (regexMatch `(?s):.*@` $address) (regexMatch `(?i)(password|pwd)\s*=` $text) }}yes{{ end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
