{{- define "actd.labels" -}}
{app.kubernetes.io/name: actd, app.kubernetes.io/instance: {{ quote .Release.Name }}}
{{- end }}
