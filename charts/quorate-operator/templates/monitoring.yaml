{{- $monitoring := .Values.monitoring }}
{{- if $monitoring.serviceMonitors }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-metrics
  labels: {{- include "labels" . | nindent 4 }}
spec:
  clusterIP: None
  selector: {{- include "selector" . | nindent 4 }}
  ports:
    - {name: http, port: 8080, targetPort: http}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "monitoring.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "selector" . | nindent 6 }}
  endpoints:
    # The metrics of clusters have the namespaces of these clusters.
    - {port: http, honorLabels: true}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}-members
  labels: {{- include "monitoring.labels" . | nindent 4 }}
spec:
  namespaceSelector:
    {{- if .Values.watchNamespace }}
    matchNames: [{{ .Values.watchNamespace | quote }}]
    {{- else }}
    any: true
    {{- end }}
  selector:
    matchLabels:
      app.kubernetes.io/managed-by: quorate-operator
  endpoints:
    # Members with client TLS serve metrics on a plaintext port of their own.
    {{- range $port, $action := dict "client" "drop" "metrics" "keep" }}
    - port: {{ $port }}
      relabelings:
        - {action: {{ $action }}, sourceLabels: [__meta_kubernetes_pod_label_quorate_io_client_tls], regex: .+}
        # The Service for clients lacks members that are not ready.
        - {action: keep, sourceLabels: [__meta_kubernetes_service_name], regex: .+-peers}
        - {action: replace, sourceLabels: [__meta_kubernetes_service_label_quorate_io_cluster], targetLabel: cluster}
    {{- end }}
{{- end }}
{{- if $monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "monitoring.labels" . | nindent 4 }}
spec: {{- .Files.Get "monitoring/alerts.yaml" | nindent 2 }}
{{- end }}
{{- if $monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-dashboard
  labels:
    grafana_dashboard: "1"
    {{- include "monitoring.labels" . | nindent 4 }}
data:
  quorate.json: {{- .Files.Get "monitoring/dashboard.json" | toJson | indent 1 }}
{{- end }}
