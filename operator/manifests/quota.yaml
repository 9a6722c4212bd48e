# Limits the prefix shop/ of the cluster demo, so that one application cannot fill the store.
apiVersion: quorate.io/v1alpha1
kind: QuorateQuota
metadata:
  name: shop
spec:
  clusterRef: {name: demo}
  prefix: shop/
  limits:                            # at least one
    keys: 100000
    bytes: 100Mi
    writtenBytesPerSecond: 1Mi
  warnOnly: false                    # true only reports the usage
