# The health check of all Quorate kinds for Argo CD, as a patch for its ConfigMap `argocd-cm`:
#
#   kubectl -n argocd patch configmap argocd-cm --patch-file argocd-cm.yaml
#
# That command replaces the key `resource.customizations`. If your ConfigMap has this key already, add the entry
# `quorate.io/*` to its text instead.
#
# A hibernated cluster is Healthy rather than Suspended, because a sync wave would wait forever for a Suspended object.
data:
  resource.customizations: |
    quorate.io/*:
      health.lua: |
        local status = obj.status or {}
        local all, active = {}, {}
        for _, condition in ipairs(status.conditions or {}) do
          all[condition.type] = condition
          if condition.status == "True" then active[condition.type] = condition end
        end

        -- If a reconcile fails, only this condition describes the current spec.
        if active.Degraded and active.Degraded.observedGeneration == obj.metadata.generation then
          return {status = "Degraded", message = active.Degraded.message}
        end
        local main = active.Hibernated or all.Ready or all.Enforced
        if not main or status.observedGeneration ~= obj.metadata.generation then
          return {status = "Progressing", message = "the operator has not reported on this spec yet"}
        end
        -- A quota has the reason NoMembers while its cluster hibernates.
        if main.status == "True" or (obj.kind == "QuorateQuota" and main.reason == "NoMembers") then
          return {status = "Healthy", message = main.message}
        end

        -- Users and quotas have no condition Degraded, so their reason decides.
        local waits = {NoCluster = true, WaitingForCluster = true, Loading = true, MemberNotResponding = true}
        local needsHelp = (obj.kind == "QuorateUser" or obj.kind == "QuorateQuota") and not waits[main.reason]
        -- A paused cluster makes no progress, and a sync that waits for it blocks the commit that ends the pause.
        if active.Stalled or needsHelp or main.reason == "Paused" then
          return {status = "Degraded", message = main.message}
        end
        return {status = "Progressing", message = main.message}
