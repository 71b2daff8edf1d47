{{/* Parsers of sizes and durations. values.schema.json has already checked their syntax. */}}

{{/* A number or a string as text. Helm would print a large number as 1e+09. */}}
{{- define "kvorum.text" -}}
{{- if kindIs "string" . }}{{ . }}{{ else }}{{ toJson . }}{{ end -}}
{{- end -}}

{{/* The bytes of a size such as 8Gi, 1.5G, 512MiB, 8e9 or 65536. */}}
{{- define "kvorum.bytes" -}}
{{- $text := include "kvorum.text" . | lower | nospace -}}
{{- $unit := regexFind "[a-z]*$" $text -}}
{{- $bytes := trimSuffix $unit $text | float64 -}}
{{- range until (get (dict "k" 1 "m" 2 "g" 3 "t" 4 "p" 5) (trunc 1 $unit) | int) -}}
{{- $bytes = mulf $bytes (ternary 1024 1000 (contains "i" $unit)) -}}
{{- end -}}
{{- int64 $bytes -}}
{{- end -}}

{{/* The seconds of a duration such as 90, 250ms or 1h30m. */}}
{{- define "kvorum.seconds" -}}
{{- if kindIs "string" . -}}
{{- $seconds := 0.0 -}}
{{- $units := dict "us" 0.000001 "ms" 0.001 "" 1 "s" 1 "m" 60 "h" 3600 "d" 86400 "w" 604800 -}}
{{- range regexFindAll "[0-9.]+[a-z]*" (nospace .) -1 -}}
{{- $unit := regexFind "[a-z]*$" . -}}
{{- $seconds = addf $seconds (mulf (trimSuffix $unit . | float64) (get $units $unit | default (get $units (trunc 1 $unit)))) -}}
{{- end -}}
{{- toJson $seconds -}}
{{- else -}}
{{- toJson . -}}
{{- end -}}
{{- end -}}

{{/* The numeric value of a setting. Takes kind and value. A rate keeps only its sign. */}}
{{- define "kvorum.number" -}}
{{- if not (kindIs "string" .value) }}{{ toJson .value }}
{{- else if has .kind (list "size" "size_per_s") }}{{ include "kvorum.bytes" (trimSuffix "/s" .value) }}
{{- else if eq .kind "duration" }}{{ include "kvorum.seconds" .value }}
{{- else }}{{ divf (regexFind "[0-9.]+" .value | float64) (ternary 100 1 (hasSuffix "%" .value)) | toJson }}
{{- end -}}
{{- end -}}

{{/* Nested settings by dotted name and without nulls, as JSON. */}}
{{- define "kvorum.flatten" -}}
{{- $flat := dict -}}
{{- range $name, $value := . -}}
{{- if kindIs "map" $value -}}
{{- range $key, $item := include "kvorum.flatten" $value | fromJson }}{{ $_ := set $flat (printf "%s.%s" $name $key) $item }}{{ end -}}
{{- else if not (kindIs "invalid" $value) -}}
{{- $_ := set $flat $name $value -}}
{{- end -}}
{{- end -}}
{{- toJson $flat -}}
{{- end -}}
