{{- $spec := .Values.backup | default dict | deepCopy }}
{{- include "quorate.dropNulls" $spec }}
{{- if $spec }}
{{- include "quorate.quoteScalars" (list "backup" $spec) }}
apiVersion: quorate.io/v1alpha1
kind: QuorateBackupSchedule
metadata: {{- include "quorate.metadata" . | nindent 2 }}
spec:
  clusterRef: {name: {{ include "quorate.name" . | quote }}}
  {{- toYaml $spec | nindent 2 }}
{{- else if not (kindIs "invalid" .Values.backup) }}
{{- /* `backup` has its default, so it may be forgotten. Only a written `backup: null` lets Helm delete a schedule. */}}
{{- if and .Release.IsUpgrade (.Capabilities.APIVersions.Has "quorate.io/v1alpha1") }}
{{- $name := include "quorate.name" . }}
{{- $live := (lookup "quorate.io/v1alpha1" "QuorateBackupSchedule" .Release.Namespace $name).metadata | default dict }}
{{- $isOfRelease := eq (dig "annotations" "meta.helm.sh/release-name" "" $live) .Release.Name }}
{{- $isOfChart := eq (dig "labels" "app.kubernetes.io/name" "" $live) "quorate" }}
{{- if and $isOfRelease $isOfChart (not $live.deletionTimestamp) }}
{{- fail (printf "these values have no `backup`, so the upgrade would delete the QuorateBackupSchedule %s and end the backups; pass your values file; to end the backups, write `backup: null`, or add `--set backup=null`" $name) }}
{{- end }}
{{- end }}
{{- end }}
