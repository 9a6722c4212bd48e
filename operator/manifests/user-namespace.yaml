# An application in the namespace billing. This user stays in the namespace of the cluster demo, here `default`.
# The application's side consents by an empty Secret that names this user, and the operator then fills that Secret:
#
#   kubectl -n billing create secret generic billing-quorate
#   kubectl -n billing annotate secret billing-quorate quorate.io/secret-for=default/billing
apiVersion: quorate.io/v1alpha1
kind: QuorateUser
metadata:
  name: billing
spec:
  clusterRef: {name: demo}           # needs `auth.enabled`
  secretName: billing-quorate        # gets endpoint, ca.crt, tls.crt and tls.key, in both namespaces
  exportToNamespace: billing
  permissions:
    - {prefix: billing/, access: ReadWrite}
