# The health checks of all Quorate kinds for Flux 2.5 or newer. Add these fields to the spec of your Kustomization.
#
# Only the check of a QuorateQuota differs from Flux's default, which accepts a quota that is not enforced yet. The
# others spell out the default, so that you can adapt it.
#
# Flux evaluates the expressions only once `status.observedGeneration` shows that the operator has reported on the current
# spec. They do not fail for a Degraded cluster, because the operator often repairs it before the timeout.
spec:
  wait: true
  healthCheckExprs:
    - apiVersion: quorate.io/v1alpha1
      kind: QuorateCluster
      failed: status.conditions.exists(c, c.type == 'Stalled' && c.status == 'True')
      current: status.conditions.exists(c, c.type in ['Ready', 'Hibernated'] && c.status == 'True')
    - apiVersion: quorate.io/v1alpha1
      kind: QuorateBackup
      failed: status.conditions.exists(c, c.type == 'Stalled' && c.status == 'True')
      current: status.conditions.exists(c, c.type == 'Ready' && c.status == 'True')
    - apiVersion: quorate.io/v1alpha1
      kind: QuorateBackupSchedule
      current: status.conditions.exists(c, c.type == 'Ready' && c.status == 'True')
    - apiVersion: quorate.io/v1alpha1
      kind: QuorateUser
      current: status.conditions.exists(c, c.type == 'Ready' && c.status == 'True')
    - apiVersion: quorate.io/v1alpha1
      kind: QuorateQuota
      failed: status.conditions.exists(c, c.reason in ['InvalidSpec', 'DuplicatePrefix'])
      current: status.conditions.exists(c, c.type == 'Enforced' && (c.status == 'True' || c.reason == 'NoMembers'))
