"""The bodies of objects, without their names."""

from api import RBAC, Json, uid

FINALIZER = "example.com/cleanup"
DRIVER = "disks.example.com"
RULES = {"rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]}


def owned_by(owner: Json) -> Json:
    reference = {"apiVersion": owner["apiVersion"], "kind": owner["kind"], "name": owner["metadata"]["name"]}
    return {"metadata": {"ownerReferences": [reference | {"uid": uid(owner), "controller": True, "blockOwnerDeletion": True}]}}


def versions(*names: str) -> list[Json]:
    """Returns the versions of a CRD. The first is the stored version."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    return [{"name": name, "served": True, "storage": name == names[0], "schema": schema} for name in names]


def crd(group: str, kind: str, scope: str, served: tuple[str, ...] = ("v1",)) -> Json:
    names = {"kind": kind, "plural": f"{kind.lower()}s"}
    return {"spec": {"group": group, "scope": scope, "names": names, "versions": versions(*served)}}


def custom(group: str, kind: str) -> Json:
    return {"apiVersion": f"{group}/v1", "kind": kind, "spec": {"size": 3}}


def secret(text: str) -> Json:
    return {"stringData": {"password": text}}


def binding(user: str) -> Json:
    return {"roleRef": {"apiGroup": RBAC, "kind": "Role", "name": "reader"}, "subjects": [{"kind": "User", "name": user}]}


def pod(**more: object) -> Json:
    # Only a scheduled pod protects its PVC. Without a grace period, its deletion needs no kubelet.
    containers = [{"name": "main", "image": "localhost/none"}]
    return {"spec": {"nodeName": "node", "terminationGracePeriodSeconds": 0, "containers": containers, **more}}


def workload(app: str, template: Json, **more: object) -> Json:
    labels = {"app": app}
    return {"spec": {"selector": {"matchLabels": labels}, "template": template | {"metadata": {"labels": labels}}, **more}}


def stateful_set(app: str, replicas: int) -> Json:
    """Returns a StatefulSet that owns its PVCs."""
    return workload(
        app,
        pod(),
        replicas=replicas,
        podManagementPolicy="Parallel",
        persistentVolumeClaimRetentionPolicy={"whenDeleted": "Delete"},
        volumeClaimTemplates=[claim() | {"metadata": {"name": "data"}}],
    )


def job(**more: object) -> Json:
    return {"spec": {"template": pod(restartPolicy="Never"), **more}}


def cron_job() -> Json:
    # The story creates the Jobs itself, so that no run depends on the clock.
    return {"spec": {"schedule": "0 0 * * *", "suspend": True, "successfulJobsHistoryLimit": 0, "jobTemplate": job()}}


def claim(**more: object) -> Json:
    return {"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}, **more}}


def claim_ref(found: Json) -> Json:
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim"} | {
        field: found["metadata"][field] for field in ("namespace", "name", "uid")
    }


def volume(for_claim: Json, reclaim: str) -> Json:
    return {
        "metadata": {"annotations": {"pv.kubernetes.io/provisioned-by": DRIVER}},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "1Mi"},
            "csi": {"driver": DRIVER, "volumeHandle": uid(for_claim)},
            "claimRef": claim_ref(for_claim),
            "persistentVolumeReclaimPolicy": reclaim,
        },
    }
