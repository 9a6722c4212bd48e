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
{{- end }}
