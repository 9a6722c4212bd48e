{{- $spec := omit .Values "backup" "enabled" "fullnameOverride" "global" | deepCopy }}
{{- $fromNewest := ($spec.bootstrap).fromNewest }}
{{- if kindIs "bool" $fromNewest }}
  {{- $_ := unset $spec.bootstrap "fromNewest" }}
  {{- if $fromNewest }}
    {{- if not (.Values.backup).target }}
      {{- fail "bootstrap.fromNewest=true takes the target of the schedule; set backup.target, or bootstrap.fromNewest.target" }}
    {{- end }}
    {{- $_ := set $spec.bootstrap "fromNewest" (pick .Values.backup "target" "encryption" | deepCopy) }}
  {{- end }}
{{- end }}
{{- include "quorate.dropNulls" $spec }}
{{- include "quorate.quoteScalars" (list "" $spec) }}
apiVersion: quorate.io/v1alpha1
kind: QuorateCluster
metadata: {{- include "quorate.metadata" . | nindent 2 }}
spec: {{- toYaml $spec | nindent 2 }}
