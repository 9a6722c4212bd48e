"""The scenarios of suite.py for backups that do not happen, and for retention."""

import contextlib
import json

import volumes
from kube import apply, check, get, kubectl, patch, temporary, until
from security import AUTH, OPERATOR, TLS, ctl, manifest

# These keys protect nothing but test data.
OLD_KEY = "AGE-SECRET-KEY-170J9FZKQ3D5PLLHASMFJGUW0EVFX8L900AGNM3M9JPAVVKNU33CSC2Y7YW"
NEW_KEY = "AGE-SECRET-KEY-1WRXUGDDG3TU83E5D0ST5VTFWUYP5VR4EYFXY2EYX37L4X8QDLHHQ3VLP44"


@contextlib.contextmanager
def scheduled(name, target, **spec):
    """Gives the cluster of this name a schedule, which by default does not run by itself."""
    apply(manifest("QuorateBackupSchedule", name, name, **{"schedule": "0 0 29 2 *", "target": target} | spec))
    try:
        until(60, "the CronJob exists", lambda: get("cronjob", name))
        yield
    finally:
        kubectl("delete", "qbs", name, "--cascade=foreground")
        kubectl("delete", "qb", "-l", f"quorate.io/schedule={name}")


def start(cron_job, name, *sidecars):
    """Starts a Job of a CronJob now, with the containers that a service mesh would inject."""
    job = json.loads(kubectl("create", "job", name, f"--from=cronjob/{cron_job}", "--dry-run=client", "-o", "json"))
    job["spec"]["template"]["spec"]["containers"] += sidecars
    apply(job)


def complete(name):
    until(120, f"{name} is complete", lambda: get("qb", name).get("status", {}).get("phase") == "Complete")
    return get("qb", name)["status"]


def shows(name, words, seconds=120):
    def has_words():
        status = get("qbs", name).get("status", {})
        findings = [one["message"] for one in status.get("conditions", []) if one["type"] == "Degraded"]
        check(words in "".join(findings) and status["message"] in kubectl("get", "qbs", name), str(status))
        return True

    until(seconds, f"the schedule shows {words!r}", has_words)


def change(name, **spec):
    kubectl("patch", "qbs", name, "--type=merge", "-p", json.dumps({"spec": spec}))


def condition(name, kind, status, words="", seconds=60):
    """Waits until a condition of a schedule describes the newest spec, and has this status and these words."""

    def message():
        schedule = get("qbs", name)
        found = {one["type"]: one for one in schedule.get("status", {}).get("conditions", [])}.get(kind, {})
        is_current = found.get("observedGeneration") == schedule["metadata"]["generation"]
        check(is_current and found["status"] == status and words in found["message"], f"it has {found}")
        return found

    return until(seconds, f"{kind} of {name} is {status} with {words!r}", message)["message"]


@contextlib.contextmanager
def denied_jobs(prefix):
    version, name = "admissionregistration.k8s.io/v1", "quorate-tests"
    rule = {"apiGroups": ["batch"], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["jobs"]}
    validation = {"expression": f"!object.metadata.name.startsWith('{prefix}')", "message": "Jobs need a cost center"}
    policy = {"matchConstraints": {"resourceRules": [rule]}, "validations": [validation]}
    with (
        temporary(version, "ValidatingAdmissionPolicy", name, spec=policy),
        temporary(version, "ValidatingAdmissionPolicyBinding", name, spec={"policyName": name, "validationActions": ["Deny"]}),
    ):
        yield


class BackupScenarios:
    def loud(self):
        """A schedule shows why its backup does not happen. Hibernation suspends it."""
        target = self.target("loud")
        with self.cluster("loud", 1), contextlib.ExitStack() as undo:
            with denied_jobs("loud-"):
                patch("loud", {"jobs": {"podTemplate": {"serviceAccountName": "loud"}}})
                undo.enter_context(scheduled("loud", target, schedule="* * * * *"))
                shows("loud", "starts no Job", 180)
                shows("loud", "Jobs need a cost center")
            shows("loud", "is held up", 180)
            shows("loud", 'serviceaccount "loud" not found', 180)
            volume = {"volumes": [{"name": "ca", "secret": {"secretName": "absent"}}], "volumeMounts": [{"name": "ca", "mountPath": "/ca"}]}
            patch("loud", {"jobs": {"podTemplate": volume | {"serviceAccountName": None}}})
            shows("loud", 'secret "absent" not found', 180)
            patch("loud", {"jobs": None})
            until(180, "the corrected schedule works", lambda: get("qbs", "loud")["status"].keys() & {"message", "lastSuccess"} == {"lastSuccess"})
            patch("loud", {"hibernated": True})
            shows("loud", "suspended: the cluster loud is hibernated")
            check(get("cronjob", "loud")["spec"]["suspend"], "the CronJob still runs")
            patch("loud", {"hibernated": False})
            until(120, "the schedule resumes", lambda: not get("cronjob", "loud")["spec"]["suspend"])

    def wrong_target(self):
        """A new schedule names a missing bucket, and a key in the bucket's Secret. Kubernetes expands no text of a target."""
        check(self.s3, "this scenario needs --s3")
        s3 = self.target("astray")["s3"] | {"credentialsSecretRef": {"name": "astray"}}
        secret = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "testtest", "password": "hunter2"}
        with (
            temporary("v1", "Secret", "astray", stringData=secret),
            self.cluster("astray", 1),
            scheduled("astray", {"s3": s3 | {"bucket": "absent"}}),
        ):
            print("    " + condition("astray", "Ready", "False", "NoSuchBucket"))
            change("astray", target={"s3": {"bucket": "$(password)"}})
            check("hunter2" not in condition("astray", "Ready", "False", "s3://$(password)/"), "the status shows a Secret")
            change("astray", target={"s3": s3})
            condition("astray", "Ready", "True")
            kubectl("patch", "secret", "astray", "-p", json.dumps({"stringData": {"QUORATE_BACKUP_KEY": OLD_KEY}}))
            start("astray", "astray-1")
            shows("astray", "encryption.secretRef")

    def minority(self):
        """Without a quorum, a backup names the cause. An encrypted backup of the member that it names restores the keys."""
        key = {"encryption": {"secretRef": {"name": "minority"}}}
        target = self.target("minority")
        with temporary("v1", "Secret", "minority", stringData={"key": OLD_KEY}), contextlib.ExitStack() as undo:
            undo.callback(kubectl, "delete", "qb", "minority-1", "minority-2", "--ignore-not-found")
            with self.cluster("minority", 2, tls=TLS, auth=AUTH):
                ctl("minority", "put", "kept", "yes")
                kubectl("delete", "pvc/data-minority-1", "pod/minority-1", "--wait=false")
                kubectl("wait", "--for=condition=Available=False", "--timeout=110s", "qc/minority")
                apply(manifest("QuorateBackup", "minority-1", "minority", target=target))
                message = until(30, "the backup waits", lambda: get("qb", "minority-1").get("status", {}).get("message"))
                check("has no quorum" in message and "`member: minority-0`" in message, message)
                apply(manifest("QuorateBackup", "minority-2", "minority", target=target, member="minority-0", **key))
                complete("minority-2")
            with self.cluster("majority", 1, tls=TLS, auth=AUTH, bootstrap={"fromBackup": {"backupRef": {"name": "minority-2"}}}):
                check(ctl("majority", "get", "kept").split() == ["kept", "yes"], "the key is gone")

    def sidecar(self):
        """A sidecar that never exits blocks neither backups nor verifications."""
        # The image has no `sleep`.
        command = ["/usr/local/bin/load", "http://meshed:2379", "--pause-ms=1200000"]
        proxy = {"name": "proxy", "image": self.image, "command": command}
        with self.cluster("meshed", 1), scheduled("meshed", self.target("meshed"), verify={"schedule": "0 0 29 2 *"}):
            start("meshed", "meshed-1", proxy)
            check("size" in complete("meshed-1"), "the result is missing")
            until(60, "a verification is scheduled", lambda: get("cronjob", "meshed-verify"))
            start("meshed-verify", "meshed-2", proxy)
            until(120, "the backup is verified", lambda: get("qbs", "meshed")["status"].get("lastVerified"))
            until(30, "both Jobs have ended", lambda: "meshed-" not in kubectl("get", "jobs"))

    def away(self):
        """Retention covers all backups that were saved while no operator ran."""
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "100Mi"}}}
        with (
            temporary("v1", "PersistentVolumeClaim", "away", spec=spec),
            self.cluster("away", 1),
            scheduled("away", {"volumeClaim": {"name": "away"}}, retention={"keepLast": 2}),
        ):
            kubectl("scale", "deployment/quorate-operator", "--replicas=0")
            try:
                until(90, "the operator is gone", lambda: not get("pods", "", "-l", OPERATOR)["items"])
                for number in range(6):
                    start("away", f"away-{number}")
                    kubectl("wait", "--for=condition=Complete", "--timeout=90s", f"job/away-{number}")
                started = get("job", "away-5")["metadata"]["creationTimestamp"]
            finally:
                kubectl("scale", "deployment/quorate-operator", "--replicas=2")
            directory = volumes.directory("away")
            until(180, "two backups are left", lambda: {file.name[:6] for file in directory.iterdir()} == {"away-4", "away-5"})
            check(get("qbs", "away")["status"]["lastSuccess"] == started, "the backup seems younger than it is")
