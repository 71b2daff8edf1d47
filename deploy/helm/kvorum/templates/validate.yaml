{{- /* Helm renders this file first, so its messages take precedence over failures elsewhere. */ -}}
{{- include "kvorum.resolveValues" . -}}
{{- include "kvorum.validate" . -}}
