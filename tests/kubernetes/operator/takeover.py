"""The scenario of suite.py in which this operator takes over the backups of the last release's operator."""

import contextlib
import tempfile
import time

import pki
from backups import OLD_KEY, complete, condition, scheduled
from continuous import archivers
from kube import TOP, apply, check, cluster, conditions, get, kubectl, reported, until
from security import AUTH, TLS, changes_operator, helm, released_chart

NAME = "inherited"


def work():
    """Returns the identities of all Jobs and archivers, and the versions of the objects that create pods."""
    found = {f"job/{job['metadata']['name']}": job["metadata"]["uid"] for job in get("jobs")["items"]}
    for pod in archivers(NAME):
        found[f"pod/{pod['metadata']['name']}"] = pod["status"]["containerStatuses"][0]["restartCount"]
    for owner in get("statefulsets,deployments")["items"]:
        if owner["metadata"]["name"].startswith(NAME):
            # A Deployment's generation also counts the changes of its annotations, which restart nothing.
            version = owner["spec"] if owner["kind"] == "Deployment" else owner["metadata"]["generation"]
            found[f"{owner['kind']}/{owner['metadata']['name']}"] = owner["metadata"]["uid"], version
    for cron_job in get("cronjobs")["items"]:
        found[f"CronJob/{cron_job['metadata']['name']}"] = cron_job["metadata"]["uid"], cron_job["spec"]
    found["forecast"] = get("qc", NAME)["status"]["forecast"]["checked"]
    found["target check"] = get("qbs", NAME)["status"]["targetCheck"]
    return found


def take_stale_check(found):
    """Removes the variable that makes a stale save fail from a result of `work`. Returns whether it was there."""
    _, cron_job = found[f"CronJob/{NAME}"]
    variables = cron_job["jobTemplate"]["spec"]["template"]["spec"]["containers"][0]["env"]
    variable = {"name": "SNAPSHOT_REFUSES_STALE", "value": "true"}
    if variable not in variables:
        return False
    variables.remove(variable)
    return True


def settled_work():
    """Waits until no Job has started or ended for a while."""

    def unchanged():
        before = work()
        time.sleep(15)
        return work() == before and before

    return until(60, "the Jobs have ended", unchanged)


class TakeoverScenarios:
    def last_operator(self):
        """An upgrade from the last release's operator restarts no member or archiver, and repeats no Job."""
        commit = (TOP / "tests/data/releases/list.txt").read_text().split()[-1]
        with tempfile.TemporaryDirectory() as old, contextlib.ExitStack() as undo:
            helm("upgrade", "--install", *released_chart(commit, self.last_image, old))
            pki.write("inherited-key", {"key": OLD_KEY})
            undo.callback(kubectl, "delete", "secret", "inherited-key")
            store = {"target": self.target(NAME), "encryption": {"secretRef": {"name": "inherited-key"}}}
            common = {"labels": {"team": "shop"}, "annotations": {"example.com/note": "kept"}}
            undo.enter_context(self.cluster(NAME, tls=TLS, auth=AUTH, commonMetadata=common, bootstrap={"fromNewest": store}))
            settings = {"immediate": True, "continuous": {}, "verify": {"schedule": "0 0 29 2 *"}, "retention": {"maxAge": "30d"}}
            undo.enter_context(scheduled(NAME, **store, **settings))
            complete(until(60, "the first backup starts", lambda: get("qb")["items"])[0]["metadata"]["name"])
            condition(NAME, "Ready", "True")
            until(120, "a check has passed", lambda: conditions(NAME).get("Recoverable", {}).get("status") == "True")

            # The operator repeats a failed restore from an archive once a hash of its settings changes.
            apply(cluster("inherited-drill", 1, bootstrap={"fromBackup": {"archive": {"name": "missing"} | store}}))
            undo.callback(kubectl, "delete", "qc", "inherited-drill")
            reported("inherited-drill", "RestoreFailed", 120)

            before = settled_work()
            changes_operator(NAME, self.install)
            after = settled_work()
            # The new operator asks for one more check in the Jobs of a schedule. That starts no Job.
            check(take_stale_check(after), "the schedule still accepts stale backups")
            take_stale_check(before)
            check(after == before, f"the upgrade has changed {before} to {after}")
            check(conditions(NAME)["Recoverable"]["status"] == "True", "the result of the check is lost")
