apiVersion: v1
kind: ServiceAccount
metadata:
  name: agent
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: agent
data:
  level: {{ .Values.level | default "info" }}
---
apiVersion: v1
kind: Service
metadata:
  name: agent
spec:
  ports: [{port: 80}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Name }}
rules: [{apiGroups: [""], resources: [nodes], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .Release.Name }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ .Release.Name }}}
subjects: [{kind: ServiceAccount, name: agent, namespace: {{ .Release.Namespace }}}]
