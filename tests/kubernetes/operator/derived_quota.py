"""The scenario of suite.py for the quota that follows the volumes."""

import json
from typing import Any

from history import metric_sum
from kube import check, conditions, get, kubectl, patch, ready, until
from security import processes

MIB = 2**20
NAME = "following"
CLAIM = f"data-{NAME}-0"
CONFIG_MAP = f"{NAME}-backend-quota"


def wait_for_quota(quota_mib: int) -> None:
    """Waits until the member enforces this quota, and the status says so."""

    def has_quota() -> bool:
        is_reported = get("qc", NAME)["status"].get("quotaBytes") == f"{quota_mib}Mi"
        return is_reported and metric_sum(NAME, "etcd_server_quota_backend_bytes") == quota_mib * MIB

    until(40, f"the quota is {quota_mib}Mi", has_quota)


def set_capacity(size: str) -> None:
    """The lab expands no volume, but each of its volumes has the host's file system."""
    kubectl("patch", "pvc", CLAIM, "--subresource=status", "-p", json.dumps({"status": {"capacity": {"storage": size}}}))


def template() -> dict[str, Any]:
    return get("statefulset", NAME)["spec"]["template"]


class DerivedQuotaScenarios:
    def derived_quota(self: Any) -> None:
        """The quota follows the volume and never falls by itself. Neither that nor an explicit quota restarts the member."""
        with self.cluster(NAME, 1):
            check("quotaBytes" not in get("qc", NAME)["spec"]["config"], "the CRD has a default quota")
            wait_for_quota(20)
            before = processes(NAME), template()

            # The request counts only as far as the volume has met it, and the capacity only up to the request.
            patch(NAME, {"storage": {"size": "500Mi"}})
            until(30, "the PVC requests more", lambda: get("pvc", CLAIM)["spec"]["resources"]["requests"]["storage"] == "500Mi")
            ready(NAME)
            check(get("configmap", CONFIG_MAP)["data"]["backend-quota"].strip() == str(20 * MIB), "an unmet request counts")
            set_capacity("1Ti")
            wait_for_quota(100)

            # The PVC remembers the quota, although the volume now seems smaller.
            set_capacity("200Mi")
            kubectl("delete", "configmap", CONFIG_MAP)
            kubectl("patch", "qc", NAME, "--subresource=status", "--type=merge", "-p", json.dumps({"status": {"quotaBytes": None}}))
            # An idle cluster does not poll the ConfigMap, so another change must start a reconcile.
            set_capacity("100Mi")
            file = until(30, "the ConfigMap returns", lambda: get("configmap", CONFIG_MAP))["data"]["backend-quota"]
            check(file.strip() == str(100 * MIB), f"the quota has become {file}")
            wait_for_quota(100)
            check("SmallStorage" not in conditions(NAME), "a derived quota has a warning")

            set_capacity("500Mi")
            patch(NAME, {"config": {"quotaBytes": "150Mi"}})
            wait_for_quota(150)
            until(30, "the explicit quota has a warning", lambda: "SmallStorage" in conditions(NAME))
            patch(NAME, {"config": {"quotaBytes": None}})
            wait_for_quota(100)
            until(30, "the warning ends", lambda: "SmallStorage" not in conditions(NAME))
            check((processes(NAME), template()) == before, "the member has restarted, or its template has changed")
