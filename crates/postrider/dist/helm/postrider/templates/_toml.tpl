{{/* Renders a configuration as TOML. Helm's toToml can write integers as floats, which the relay rejects. */}}
{{- define "postrider.toml" -}}
{{- range $name, $section := omit . "route" "consumer" }}
[{{ $name }}]
{{- include "postrider.tomlKeys" (list "" $section) }}
{{- end }}
{{- range .route }}
[[route]]
{{- include "postrider.tomlKeys" (list "" .) }}
{{- end }}
{{- range .consumer }}
[[consumer]]
{{- include "postrider.tomlKeys" (list "" .) }}
{{- end }}
{{- end }}

{{/* Takes a prefix and a map, and writes dotted keys. JSON scalars and lists of them are valid TOML. */}}
{{- define "postrider.tomlKeys" -}}
{{- range $key, $value := last . }}
{{- if kindIs "map" $value }}
{{- include "postrider.tomlKeys" (list (print (first $) $key ".") $value) }}
{{- else if not (kindIs "invalid" $value) }}
{{ first $ }}{{ $key }} = {{ toRawJson $value }}
{{- end }}
{{- end }}
{{- end }}
