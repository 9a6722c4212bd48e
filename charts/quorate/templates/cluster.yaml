{{- $spec := omit .Values "backup" "enabled" "fullnameOverride" "global" | deepCopy }}
{{- include "quorate.dropNulls" $spec }}
{{- include "quorate.completeBootstrap" (list . $spec) }}
{{- include "quorate.quoteScalars" (list "" $spec) }}
apiVersion: quorate.io/v1alpha1
kind: QuorateCluster
metadata: {{- include "quorate.metadata" . | nindent 2 }}
spec: {{- toYaml $spec | nindent 2 }}
