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
{{- else if and (kindIs "map" .Values.backup) .Release.IsUpgrade (.Capabilities.APIVersions.Has "quorate.io/v1alpha1") }}
  {{- /*
  `backup` has its default, so it may be forgotten, and Helm would delete the schedule. The written way to end backups is
  `backup: false`, because Helm loses a null in a parent chart's values, and with `--reuse-values`.

  The user of a release without backups may lack the permission to get schedules, and a forbidden lookup fails the
  upgrade. So ask the cluster first. A status without `backups`, as the operator 0.8 writes it, rules no schedule out.
  */}}
  {{- $name := include "quorate.name" . }}
  {{- $cluster := lookup "quorate.io/v1alpha1" "QuorateCluster" .Release.Namespace $name }}
  {{- if and $cluster (not (has (dig "status" "backups" "" $cluster) (list "None" "Unscheduled"))) }}
    {{- $live := (lookup "quorate.io/v1alpha1" "QuorateBackupSchedule" .Release.Namespace $name).metadata | default dict }}
    {{- $isOfRelease := eq (dig "annotations" "meta.helm.sh/release-name" "" $live) .Release.Name }}
    {{- $isOfChart := eq (dig "labels" "app.kubernetes.io/name" "" $live) "quorate" }}
    {{- $isKept := eq (dig "annotations" "helm.sh/resource-policy" "" $live) "keep" }}
    {{- if and $isOfRelease $isOfChart (not $isKept) (not $live.deletionTimestamp) }}
      {{- fail (printf "these values have no `backup`, so the upgrade would delete the QuorateBackupSchedule %s and end the backups; pass your values file; to end the backups, write `backup: false`, or add `--set backup=false`" $name) }}
    {{- end }}
  {{- end }}
{{- end }}
