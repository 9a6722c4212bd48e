{{- define "quorate.name" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{- define "quorate.metadata" -}}
name: {{ include "quorate.name" . | quote }}
namespace: {{ .Release.Namespace | quote }}
labels:
  app.kubernetes.io/name: quorate
  app.kubernetes.io/instance: {{ .Release.Name | quote }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{- /*
Removes null fields from a map or list, at any depth and in place. Helm removes a null only if the chart has a default
for that value, and server-side apply refuses the other nulls.
*/}}
{{- define "quorate.dropNulls" }}
  {{- $parent := . }}
  {{- range $key, $value := $parent }}
    {{- if has (kindOf $value) (list "map" "slice") }}
      {{- include "quorate.dropNulls" $value }}
    {{- else if and (kindIs "map" $parent) (kindIs "invalid" $value) }}
      {{- $_ := unset $parent $key }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /*
Turns numbers and booleans into strings where the API takes only strings, at any depth and in place.
Takes the path of a map or list, and that map or list.
*/}}
{{- define "quorate.quoteScalars" }}
  {{- $path := first . }}
  {{- $parent := last . }}
  {{- $isTextMap := has (splitList "." $path | last) (list "labels" "annotations" "nodeSelector" "matchLabels") }}
  {{- $textFields := list "tag" "retention" "name" "value" "account" "bucket" "container" "prefix" "path" "timeline" }}
  {{- range $key, $value := $parent }}
    {{- $child := list (printf "%s.%v" $path $key | trimPrefix ".") $value }}
    {{- if has (kindOf $value) (list "map" "slice") }}
      {{- include "quorate.quoteScalars" $child }}
    {{- else if and (kindIs "map" $parent) (not (kindIs "invalid" $value)) (or $isTextMap (has $key $textFields)) }}
      {{- $_ := set $parent $key (include "quorate.text" $child) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /*
Prints a scalar as text. Takes the value's path and the value. Helm reads each number of a values file as a float,
which prints 20261225 as 2.0261225e+07, and has lost digits of 1.10 and of integers from 2^53 on.
*/}}
{{- define "quorate.text" }}
  {{- $value := last . }}
  {{- if kindIs "float64" $value }}
    {{- if or (ne $value (floor $value)) (ge $value 9007199254740992.0) }}
      {{- fail (printf "%s was read as the number %v, which may have lost digits; put the value in quotes" (first .) $value) }}
    {{- end }}
    {{- int64 $value }}
  {{- else if not (kindIs "invalid" $value) }}
    {{- $value }}
  {{- end }}
{{- end }}
