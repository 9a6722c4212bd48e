# An application's access to the cluster demo. The cluster needs `auth.enabled`, or this user gets no certificate.
apiVersion: quorate.io/v1alpha1
kind: QuorateUser
metadata:
  name: shop
spec:
  clusterRef: {name: demo}
  secretName: shop-quorate           # gets endpoint, ca.crt, tls.crt and tls.key
  permissions:
    - {prefix: shop/, access: ReadWrite}
    - {prefix: config/, access: Read}
