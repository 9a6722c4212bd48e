# An application that logs in by name and password. The cluster demo needs `auth.enabled`, and
# `tls.clientAuth: Optional` unless the application also has a certificate. Create the password, and let this user have it:
#
#   kubectl create secret generic apisix-password --from-literal=password="$(openssl rand -hex 24)"
#   kubectl annotate secret apisix-password quorate.io/password-for=apisix
apiVersion: quorate.io/v1alpha1
kind: QuorateUser
metadata:
  name: apisix
spec:
  clusterRef: {name: demo}
  secretName: apisix-quorate         # gets endpoint, ca.crt, tls.crt and tls.key
  login:
    username: apisix
    passwordSecretRef: {name: apisix-password}
  permissions:
    - {prefix: /apisix, access: ReadWrite}
