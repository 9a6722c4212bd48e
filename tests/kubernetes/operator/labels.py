"""The scenario of suite.py for commonMetadata."""

from kube import (
    apply,
    check,
    cluster,
    conditions,
    get,
    kubectl,
    patch,
    pods,
    ready,
    uids,
    until,
)
from security import TLS, manifest, processes, refused

NAME = "labelled"
NOTE = "example.com/note"
KINDS = "statefulsets,pods,persistentvolumeclaims,services,secrets,poddisruptionbudgets,networkpolicies"


def places():
    """Returns the metadata of the cluster's objects and of their templates, by a name for messages."""
    items = get(KINDS, "", "-l", f"quorate.io/cluster={NAME}")["items"]
    items += [get("cronjob", NAME)]
    found = {f"{item['kind']}/{item['metadata']['name']}": item["metadata"] for item in items}
    check(len({item["kind"] for item in items}) == 8, f"a kind is missing: {sorted(found)}")
    spec = get("statefulset", NAME)["spec"]
    job = items[-1]["spec"]["jobTemplate"]
    return found | {
        "pod template": spec["template"]["metadata"],
        "PVC template": spec["volumeClaimTemplates"][0]["metadata"],
        "Job template": job["metadata"],
        "Job pod template": job["spec"]["template"]["metadata"],
    }


def carry(team, note):
    """Waits until all places have this label and this annotation. None stands for a missing entry."""

    def holds():
        found = {name: (one.get("labels", {}).get("team"), one.get("annotations", {}).get(NOTE)) for name, one in places().items()}
        wrong = {name: entries for name, entries in found.items() if entries != (team, note)}
        check(not wrong, f"these differ: {wrong}")
        return True

    until(60, f"all objects have {team} and {note}", holds)


class LabelScenarios:
    def common_metadata(self):
        """All objects of a cluster gain, change and lose its labels and annotations. No member restarts."""
        for labels, words in [({"a b": "c"}, "a key is a name"), ({"a": "b c"}, "commonMetadata.labels.a")]:
            refused(words, apply, cluster(NAME, commonMetadata={"labels": labels}))
        common = {"labels": {"team": "shop"}, "annotations": {NOTE: "first"}}
        with self.cluster(NAME, replicas=1, tls=TLS, networkPolicy={"enabled": True}, commonMetadata=common):
            target = self.target(NAME)
            apply(manifest("QuorateBackupSchedule", NAME, NAME, schedule="0 3 1 1 *", target=target))
            try:
                carry("shop", "first")
                before = uids(NAME), processes(NAME)
                kubectl("label", "pvc", f"data-{NAME}-0", "foreign=kept")

                labels = {"team": "bank", "quorate.io/cluster": "other"}
                patch(NAME, {"commonMetadata": {"labels": labels, "annotations": {NOTE: None}}})
                carry("bank", None)
                until(30, "the ignored key is named", lambda: "quorate.io/cluster" in conditions(NAME)["Ready"]["message"])
                check(list(pods(NAME)) == [f"{NAME}-0"], "the operator's label was replaced")

                patch(NAME, {"commonMetadata": None})
                carry(None, None)
                ready(NAME)
                check(get("pvc", f"data-{NAME}-0")["metadata"]["labels"].get("foreign") == "kept", "a foreign label is gone")
                check((uids(NAME), processes(NAME)) == before, "a member restarted")
            finally:
                kubectl("delete", "qbs", NAME)
