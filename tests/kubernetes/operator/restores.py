"""The scenario of suite.py for restores under the same name, and for users after a restore into a new cluster."""

import json
import re
import shlex

import pki
from continuous import keys
from history import check_variable
from kube import (
    annotate,
    apply,
    check,
    claims,
    cluster,
    get,
    kubectl,
    ready,
    reported,
    uids,
    until,
)
from security import AUTH, DENIED, TLS, ctl, declare, kill_operator, manifest, refused

NAME = "again"


def status():
    return get("qc", NAME)["status"]


def ask(**request):
    """Requests a restore of the present cluster, and returns the text of the request."""
    text = json.dumps({"replaces": status()["clusterID"]} | request)
    annotate(NAME, "restore", text)
    return text


def reach(text, *phases):
    """Waits until a request has one of these phases, and returns the message."""

    def found():
        restore = status().get("restore", {})
        return restore.get("request") == text and restore["phase"] in (*phases, "Failed") and restore

    restore = until(120, f"the restore is {phases[0]}", found)
    check(restore["phase"] in phases, f"the restore has failed: {restore}")
    return restore["message"]


def values(name):
    return ctl(name, "get", "--prefix", "", "--print-value-only").split()


def follow_quoted(message):
    kubectl(*shlex.split(re.search("`kubectl ([^`]*)`", message)[1]))


class RestoreScenarios:
    def restore_in_place(self):
        """A cluster with TLS and users gets a backup under its name, and goes back. Applications change nothing."""
        with self.cluster(NAME, tls=TLS, auth=AUTH):
            ctl(NAME, "put", "orders/1", "saved")
            backup = self.save(NAME)["fromBackup"]
            declare("till", NAME, {"orders/": "ReadWrite"})
            service = get("service", NAME)["metadata"]["uid"]
            first, former, pods = status()["clusterID"], claims(NAME), uids(NAME)
            with self.client(NAME, pki.read("till")) as till:
                missing = {"name": "missing", "target": self.target(NAME)}
                print("    " + reach(ask(snapshot=missing), "Failed"))
                check(uids(NAME) == pods, "a failed restore restarted a member")

                request = ask(**backup)
                till("put", "orders/1", "late")
                served = keys(NAME)[1]
                reach(request, "Stopping", "Starting", "Complete")
                kill_operator()
                self.check_restored(request, first, served, ["saved"])
                check(former.items() <= claims(NAME).items(), "a former PVC is gone")
                till("put", "orders/2", "new")
                refused(DENIED, till, "get", "stock/1")
                self.save(NAME)

                second, served = status()["clusterID"], keys(NAME)[1]
                self.check_restored(ask(formerCluster=first), second, served, ["late"])
                check(till("get", "orders/1", "--print-value-only").strip() == "late", "the user lost its access")
            check(status()["formerClusters"] == [first, second], f"the status has {status()}")
            check(get("service", NAME)["metadata"]["uid"] == service, "the Service is new")

            pods = uids(NAME)
            annotate(NAME, "restore", request)
            reach(request, "Complete", "Ignored")
            kubectl("delete", "pvc", "-l", f"quorate.io/former-cluster={second}")
            check(uids(NAME) == pods and values(NAME) == ["late"], "a left-over request restored again")
            self.restore_beside(backup)
        check(former.items() <= claims(NAME).items(), "the former PVCs were deleted with the cluster")
        kubectl("delete", "pvc", "-l", f"quorate.io/former-cluster={first}")

    def check_restored(self, request, replaced, served, expected):
        reach(request, "Complete")
        check(ready(NAME, 180)["clusterID"] != replaced, "the cluster has its former ID")
        check(values(NAME) == expected, f"the cluster has {values(NAME)}")
        check_variable(NAME, ["true"])
        print(f"    revision {served}, now {keys(NAME)[1]}")
        check(keys(NAME)[1] > served, "the revision went back")

    def restore_beside(self, backup):
        """Restores a backup with auth into a spec without it, follows the advice, and moves a user there."""
        name = f"{NAME}-beside"
        apply(cluster(name, 2, bootstrap={"fromBackup": backup | {"keepRevision": True}}))
        follow_quoted(reported(name, "AccessDenied", 120))
        ready(name, 180)
        check((values(name), keys(name)[1]) == (["saved"], 2), f"the cluster has {keys(name)}")
        permissions = [{"prefix": "orders/", "access": "ReadWrite"}]
        apply(manifest("QuorateUser", "till", name, secretName="till", permissions=permissions))
        until(60, "the user has moved", lambda: "k8s:till" in ctl(name, "user", "list"))
        until(60, "the former cluster drops the user", lambda: "k8s:till" not in ctl(NAME, "user", "list"))
        with self.client(name, pki.read("till")) as till:
            until(30, "the moved user writes", lambda: till("put", "orders/3", "moved"))
        kubectl("delete", f"qc/{name}", "qu/till")
