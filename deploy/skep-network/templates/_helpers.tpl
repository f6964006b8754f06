{{- define "skep.image" -}}
{{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
{{- end }}

{{- define "skep.server" -}}
{{ required "set server to the API server's address, e.g. --set server=https://192.0.2.10:6443" .Values.server }}
{{- end }}

{{- /* The node selector of the pods whose tokens are for all nodes. */}}
{{- define "skep.trustedNodes" -}}
{{ toJson (merge (dict) (.Values.trustedNodeSelector | default dict) .Values.nodeSelector) }}
{{- end }}

{{- /* The namespaces that scale to zero, with commas. A release that reuses older values has no `scaleToZero`. */}}
{{- define "skep.sleepingNamespaces" -}}
{{ join "," (.Values.scaleToZero).namespaces }}
{{- end }}
