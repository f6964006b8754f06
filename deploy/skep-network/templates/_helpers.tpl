{{- define "skep.image" -}}
{{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
{{- end }}

{{- define "skep.server" -}}
{{ required "set server to the API server's address, e.g. --set server=https://192.0.2.10:6443" .Values.server }}
{{- end }}
