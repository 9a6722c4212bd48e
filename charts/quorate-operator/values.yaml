# The image of the operator. New clusters use it for their members as well, unless they name another.
image:
  repository: quorate
  tag: ""                # default: the version of the chart
  pullPolicy: IfNotPresent
# New clusters that inherit the image need Secrets of these names in their own namespace.
imagePullSecrets: []

# Run the operator, and by default new clusters, as user 65532. Set false where the platform assigns users (OpenShift).
fixedUser: true

fullnameOverride: ""     # the name of the objects; default: the name of the release

replicas: 2              # one works, the other takes over if the first fails

# The only namespace whose clusters this operator runs. Empty: all namespaces.
watchNamespace: ""

# Install the CustomResourceDefinitions. `helm uninstall` always keeps them, and with them all clusters.
crds:
  install: true

monitoring:
  # These two need the CustomResourceDefinitions of the Prometheus operator.
  serviceMonitors: false # scrape all members and the operator
  alerts: false          # a PrometheusRule
  dashboard: false       # a ConfigMap that the sidecar of Grafana finds
  labels: {}             # labels by which your Prometheus selects these objects
  # Set the members' label `job` to etcd/NAMESPACE/NAME instead of NAME-peers, so that etcd's own alert rules match.
  etcdJobLabel: false
  # The namespaces with clusters, if Prometheus keeps each ServiceMonitor and rule to its own namespace (OpenShift).
  namespaces: []

# An OpenTelemetry collector for traces of reconciles, like https://collector:4317. It takes OTLP by gRPC.
tracesEndpoint: ""

# The remaining values apply only to the operator's own pods.
serviceAccount:
  create: true
  name: ""               # default: the name of the Deployment
  annotations: {}
resources:
  requests: {cpu: 50m, memory: 64Mi}
  limits: {memory: 256Mi}
nodeSelector: {}
tolerations: []
priorityClassName: ""
affinity: {}
topologySpreadConstraints: []
podLabels: {}
podAnnotations: {}
# Each field replaces that field of the defaults, which meet the Pod Security Standard `restricted`.
podSecurityContext: {}
containerSecurityContext: {}
env: []                  # an entry replaces the chart's own variable of that name
volumes: []
volumeMounts: []
