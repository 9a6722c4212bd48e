{{- /*
Completes `bootstrap` in a cluster's spec, in place, by the target and the key of `backup`. Takes the root and that spec.
*/}}
{{- define "quorate.completeBootstrap" }}
  {{- $root := first . }}
  {{- $spec := last . }}
  {{- $store := pick ($root.Values.backup | default dict) "target" "encryption" | deepCopy }}
  {{- include "quorate.dropNulls" $store }}
  {{- $bootstrap := $spec.bootstrap | default dict }}
  {{- $fromNewest := $bootstrap.fromNewest }}
  {{- if kindIs "bool" $fromNewest }}
    {{- $_ := unset $bootstrap "fromNewest" }}
    {{- if and $fromNewest (not $store.target) }}
      {{- fail "bootstrap.fromNewest=true takes the target of the schedule; set backup.target, or bootstrap.fromNewest.target" }}
    {{- end }}
  {{- else }}
    {{- $fromNewest = and $store.target (not $fromNewest) (not (include "quorate.hasForeignSource" $root)) }}
  {{- end }}
  {{- if $bootstrap.fromBackup }}
    {{- range $source := pick $bootstrap.fromBackup "snapshot" "archive" }}
      {{- if and $source.name (not $source.target) }}
        {{- if not $store.target }}
          {{- fail "bootstrap.fromBackup names no target; add one beside the name, or set backup.target" }}
        {{- end }}
        {{- $_ := set $source "target" $store.target }}
        {{- with $source.encryption | default $store.encryption }}
          {{- $_ := set $source "encryption" . }}
        {{- end }}
      {{- end }}
    {{- end }}
  {{- else if $fromNewest }}
    {{- $_ := set $bootstrap "fromNewest" $store }}
    {{- $_ := set $spec "bootstrap" $bootstrap }}
  {{- end }}
{{- end }}

{{- /*
Prints something if the cluster exists with a `fromBackup` that Helm has not written, as after `--take-ownership`. Helm
would keep that field, and Kubernetes refuses `fromNewest` beside it, so the default must not apply.
*/}}
{{- define "quorate.hasForeignSource" }}
  {{- if .Capabilities.APIVersions.Has "quorate.io/v1alpha1" }}
    {{- $live := lookup "quorate.io/v1alpha1" "QuorateCluster" .Release.Namespace (include "quorate.name" .) }}
    {{- $managers := list }}
    {{- range ($live.metadata).managedFields }}
      {{- if dig "f:spec" "f:bootstrap" "f:fromBackup" false (.fieldsV1 | default dict) }}
        {{- $managers = append $managers .manager }}
      {{- end }}
    {{- end }}
    {{- $isOnlyHelms := and $managers (not (without $managers "helm" "helm-controller")) }}
    {{- if and (($live.spec).bootstrap).fromBackup (not $isOnlyHelms) }}true{{ end }}
  {{- end }}
{{- end }}
