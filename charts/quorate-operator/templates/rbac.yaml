{{- /*
The operator needs its less obvious rights for these reasons:
- It patches pods to take a member out of the Service by a label, and to make the kubelet deliver changed quotas sooner.
- It patches Jobs to end the retries of a failing one.
- It gets Secrets to read the user's certificates and passwords, and to notice changed backup credentials.
- It writes ConfigMaps to give the members their quotas, and to tell them to form or recover a cluster.
- It lists Events to find out why a pod does not start.
- It reads Nodes and PersistentVolumes to tell a lost node from a restarting pod, and to see the members' zones.
*/}}
{{- $name := include "quorate-operator.name" . }}
{{- $watched := include "quorate-operator.watchNamespace" . }}
{{- $account := include "quorate-operator.serviceAccount" . }}
{{- /* Releases in other namespaces may have the same name. */}}
{{- $global := printf "%s:%s" .Release.Namespace $name }}
{{- if ne (toString (.Values.serviceAccount).create) "false" }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $account | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "quorate-operator.labels" . | nindent 4 }}
  {{- with (.Values.serviceAccount).annotations }}
  annotations: {{- include "quorate-operator.textMap" (list "serviceAccount.annotations" .) | nindent 4 }}
  {{- end }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $global | quote }}
  labels: {{- include "quorate-operator.labels" . | nindent 4 }}
rules:
  - apiGroups: [quorate.io]
    resources: [quorateclusters]
    verbs: [get, list, watch, patch]
  - apiGroups: [quorate.io]
    resources: [quoratebackups]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [quorate.io]
    resources: [quoratebackupschedules]
    verbs: [get, list, watch]
  - apiGroups: [quorate.io]
    resources: [quorateusers, quoratequotas]
    verbs: [list, watch]
  - apiGroups: [quorate.io]
    resources: [quorateclusters/status, quoratebackups/status, quoratebackupschedules/status, quorateusers/status, quoratequotas/status]
    verbs: [patch]
  # OpenShift requires the second for owner references that block the deletion of the owner.
  - apiGroups: [quorate.io]
    resources: [quorateclusters/status, quorateclusters/finalizers]
    verbs: [update]
  - apiGroups: [cert-manager.io]
    resources: [certificates]
    verbs: [get, create, patch, delete]
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [batch]
    resources: [jobs, cronjobs]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [apps]
    resources: [deployments]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [get, list, watch, create, update, patch, delete]
  # OpenShift requires `delete` to adopt a restored Service, Secret or PodDisruptionBudget.
  - apiGroups: [""]
    resources: [services]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, create, patch, delete]
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [get, create, patch, delete]
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch, patch, delete]
  - apiGroups: [""]
    resources: [pods/eviction]
    verbs: [create]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [list, create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ if $watched }}RoleBinding{{ else }}ClusterRoleBinding{{ end }}
metadata:
  name: {{ $global | quote }}
  {{- with $watched }}
  namespace: {{ . | quote }}
  {{- end }}
  labels: {{- include "quorate-operator.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $global | quote }}}
subjects:
  - {kind: ServiceAccount, name: {{ $account | quote }}, namespace: {{ .Release.Namespace | quote }}}
---
# Nodes and volumes belong to no namespace.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: "{{ $global }}:nodes"
  labels: {{- include "quorate-operator.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list]
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: "{{ $global }}:nodes"
  labels: {{- include "quorate-operator.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "{{ $global }}:nodes"}
subjects:
  - {kind: ServiceAccount, name: {{ $account | quote }}, namespace: {{ .Release.Namespace | quote }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "quorate-operator.labels" . | nindent 4 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, create, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "quorate-operator.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name | quote }}}
subjects:
  - {kind: ServiceAccount, name: {{ $account | quote }}, namespace: {{ .Release.Namespace | quote }}}
{{- if .Values.crds.install }}
{{- $all := list "get" "list" "watch" "create" "update" "patch" "delete" "deletecollection" }}
{{- /* Kubernetes adds these rules to its own roles for users. */}}
{{- range $role, $verbs := dict "view" (list "get" "list" "watch") "edit" $all }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: "{{ $global }}:{{ $role }}"
  labels:
    rbac.authorization.k8s.io/aggregate-to-{{ $role }}: "true"
    {{- include "quorate-operator.labels" $ | nindent 4 }}
rules:
  - apiGroups: [quorate.io]
    resources: ["*"]
    verbs: [{{ join ", " $verbs }}]
{{- end }}
{{- end }}
