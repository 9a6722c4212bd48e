# A small cluster for a trial. It has TLS by default: the operator issues and renews all certificates, and
# applications mount the Secret trial-client.
apiVersion: quorate.io/v1alpha1
kind: QuorateCluster
metadata:
  name: trial
spec:
  replicas: 3
  storage:
    size: 1Gi                        # for a trial; the quota is a fifth of this
