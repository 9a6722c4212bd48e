"""The scenarios of suite.py for ordinary operations: drains, restarts, and changes of size and StorageClass."""

import contextlib
import json

from kube import NAMESPACE, check, get, kubectl, patch, ready, uids, until
from platforms import says


def evict(pod):
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    kubectl("create", "--raw", f"/api/v1/namespaces/{NAMESPACE}/pods/{pod}/eviction", "-f", "-", text=eviction)


class RoutineScenarios:
    def evict_crashing_member(self):
        """A crashing single member can be evicted. With more pods, the budget protects unready members again."""
        policy = lambda: get("pdb", "crashing")["spec"].get("unhealthyPodEvictionPolicy")
        with self.cluster("crashing", 1) as name:
            patch(name, {"podTemplate": {"env": [{"name": "ETCD_MAX_TXN_OPS", "value": "many"}]}})
            says(name, "it exits with code")
            before = uids(name)
            evict(f"{name}-0")
            until(60, "the pod is gone", lambda: uids(name) != before)
            patch(name, {"podTemplate": {"env": None}})
            ready(name)
            patch(name, {"replicas": 2})
            until(60, "the policy is gone", lambda: policy() is None)
