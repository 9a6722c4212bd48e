# The cluster of `QUORATE_KUBERNETES=kind .ci/steps/operator`. The scenarios need three nodes that accept pods.
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
nodes:
- role: control-plane
- role: worker
- role: worker
- role: worker
