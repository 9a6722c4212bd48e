"""The scenarios of suite.py for a cluster that grows, and for many clusters."""

import contextlib
import json
import re
import time

from backups import NEW_KEY
from kube import MANIFESTS, NAMESPACE, apply, check, events, get, kubectl, until
from platforms import counted, counter
from security import OPERATOR, TLS, roll

CLUSTERS = 30
WINDOW_MINUTES = 1
ARCHIVER_RESTARTS_MAX = 4
# Ten, and one for each object without a watch: four Secrets of the cluster, the user's Secret, the key and the ConfigMap.
REQUESTS_PER_MINUTE_MAX = 10 + 7


def production(name, target):
    """Returns the objects of production.yaml, with one small member. Ninety unoptimized members need more than two cores."""
    text = (MANIFESTS / "production.yaml").read_text().replace(": store", f": {name}").replace("ame: app", f"ame: {name}-app")
    objects = json.loads(kubectl("apply", "--dry-run=client", "-o", "json", "-f", "-", text=text))["items"]
    spec = objects[0]["spec"]
    spec["bootstrap"]["fromNewest"]["target"] = objects[1]["spec"]["target"] = target
    spec["replicas"] = 1
    spec["resources"] = {"requests": {"cpu": "10m"}}
    spec["jobs"] = {"resources": {"requests": {"cpu": "10m", "ephemeral-storage": "1Mi"}}}
    spec["storage"] = {"size": "100Mi", "onDelete": "Delete"}
    return objects


def operator_pods():
    return get("pods", "", "-l", OPERATOR)["items"]


def operator_usage():
    """Returns the RSS in MiB and the CPU seconds of the operator process that works."""
    paths = [f"/api/v1/namespaces/{NAMESPACE}/pods/{pod['metadata']['name']}:8080/proxy/metrics" for pod in operator_pods()]
    (page,) = [page for path in paths if "quorate_operator_active 1" in (page := kubectl("get", "--raw", path))]
    values = dict(re.findall(r"^process_(\w+) (.*)", page, re.MULTILINE))
    return float(values["resident_memory_bytes"]) / 2**20, float(values["cpu_seconds_total"])


def cost(seconds):
    """Returns the operator's requests a minute for each cluster."""
    before = counted("all")
    started = time.monotonic()
    time.sleep(seconds)
    return (counted("all") - before) / (time.monotonic() - started) * 60 / len(get("qc")["items"])


def restart_archivers(names):
    """Changes a default of all archivers while no operator runs, as an upgrade does. Returns the most concurrent restarts."""
    archivers = ["deployments", "", "-l", "quorate.io/archiver"]
    kubectl("scale", "deployment/quorate-operator", "--replicas=0")
    until(60, "the operator stops", lambda: not operator_pods())
    change = json.dumps({"spec": {"jobs": {"podTemplate": {"annotations": {"upgraded": "yes"}}}}})
    kubectl("patch", "qc", *names, "--type=merge", "-p", change)
    kubectl("scale", "deployment/quorate-operator", "--replicas=2")
    counts = []

    def are_restarted():
        changed = [one for one in get(*archivers)["items"] if "upgraded" in one["spec"]["template"]["metadata"]["annotations"]]
        counts.append(sum(not is_rolled_out(one) for one in changed))
        return len(changed) == len(names) and counts[-1] == 0

    until(600, "all archivers have restarted", are_restarted)
    return max(counts)


def is_rolled_out(deployment):
    status = deployment["status"]
    is_current = status.get("observedGeneration") == deployment["metadata"]["generation"]
    return is_current and status.get("updatedReplicas") == status.get("replicas") == 1


class GrowthScenarios:
    def grow_first(self):
        """With one change of replicas and settings, the first member restarts last, unless new members need its restart."""
        for name, change, votes in [
            ("sprout", {"config": {"logLevel": "warn"}}, 2),
            ("sprout-tls", {"tls": TLS | {"peers": None, "allowPlaintext": True}}, 0),
        ]:
            with self.cluster(name, replicas=1, tls={"peers": "Disabled"}, commonMetadata={"labels": {"team": "a"}}):
                with self.writes(name) if votes else contextlib.nullcontext():
                    roll(name, change | {"replicas": 3})
                notes = [note for _, note in events(name)]
                before = notes[: notes.index("restart member 0")]
                check(sum(note.startswith("let member") for note in before) == votes, f"the order is wrong: {notes}")

    def fleet(self):
        """Thirty clusters of production.yaml start at once, cost few requests, and restart few archivers at a time."""
        names = [f"fleet{number}" for number in range(CLUSTERS)]
        key = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "backup-key"}, "stringData": {"key": NEW_KEY}}
        items = [key, *(item for name in names for item in production(name, self.target(name)))]
        manifest = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})

        def restarts():
            return [pod["status"]["containerStatuses"][0]["restartCount"] for pod in operator_pods()]

        with counter("all", ["*"]), contextlib.ExitStack() as undo:
            restarts_before = restarts()
            # A schedule that outlived its key would rightly warn, so the key goes last.
            backwards = json.dumps({"apiVersion": "v1", "kind": "List", "items": items[::-1]})
            undo.callback(kubectl, "delete", "--wait=false", "-f", "-", text=backwards)
            apply(manifest)
            for kind, condition in [("qc", "Ready"), ("qbs", "Ready"), ("qc", "Recoverable")]:
                kubectl("wait", f"--for=condition={condition}", "--timeout=20m", kind, *names, timeout=1300)
            check(restarts() == restarts_before, "the operator restarted")

            until(120, "the last Jobs have ended", lambda: cost(40) <= REQUESTS_PER_MINUTE_MAX)
            _, cpu_before = operator_usage()
            rate = cost(60 * WINDOW_MINUTES)
            rss_mib, cpu = operator_usage()
            cpu_ms = (cpu - cpu_before) * 1000 / WINDOW_MINUTES / CLUSTERS
            print(f"    {rate:.1f} requests and {cpu_ms:.0f} ms of CPU time per cluster and minute, {rss_mib:.0f} MiB in all")
            check(0 < rate <= REQUESTS_PER_MINUTE_MAX, "the clusters cost more")

            most = restart_archivers(names)
            print(f"    at most {most} archivers restarted at once")
            check(0 < most <= ARCHIVER_RESTARTS_MAX, "too many archivers restarted at once")
