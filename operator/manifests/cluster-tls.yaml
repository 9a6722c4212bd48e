# A cluster with TLS. The operator issues and renews all certificates; applications mount the Secret demo-client.
apiVersion: quorate.io/v1alpha1
kind: QuorateCluster
metadata:
  name: demo
spec:
  replicas: 3
  storage:
    size: 1Gi                        # for a trial; the default quota of 2Gi can need 10Gi
  tls: {mode: Operator}
