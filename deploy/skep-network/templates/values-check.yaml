{{- /*
`helm upgrade --reuse-values` keeps the old chart's defaults, which lack the newer values. Helm renders
the templates in reverse order of their names, so this error comes before any nil pointer.
*/}}
{{- range list "chained" "multicluster" "scaleToZero" }}
{{- if not (hasKey $.Values .) }}
{{- fail (printf "the value %s is missing: upgrade with --reset-then-reuse-values instead of --reuse-values" .) }}
{{- end }}
{{- end }}
