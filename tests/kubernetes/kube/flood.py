"""A client creates custom resources with finalizers without end. Only a quota on their prefix saves the cluster."""

import collections
import http.client
import json
import threading
import time

import lab
from checking import ENDING, until
from clients import Api, Renewals
from harness.processes import require
from steps import Run

GROUP = "flood.example.com"
REPORTS = f"/apis/{GROUP}/v1/namespaces/default/reports"
PREFIX = f"/registry/{GROUP}/reports/"
MERGE = "application/merge-patch+json"

STORE_FLAG = f"--quota-backend-bytes={32 * 2**20}"
PREFIX_BYTES = 8 * 2**20
OBJECT_BYTES = 16 * 2**10
WRITERS = 4
# The flood has no end of its own, except for these bounds.
REQUESTS_MAX = 40_000
SECONDS_MAX = 300
RETRY_SECONDS = 0.05

NO_SPACE = "database space exceeded"
OVER_QUOTA = f'prefix quota exceeded: prefix "{PREFIX}"'


def report(name):
    metadata = {"name": name, "finalizers": [f"{GROUP}/cleanup"]}
    return {"apiVersion": f"{GROUP}/v1", "kind": "Report", "metadata": metadata, "text": "x" * OBJECT_BYTES}


class Writer(threading.Thread):
    """Creates reports, and goes on after each error, like a faulty controller."""

    def __init__(self, number):
        super().__init__(daemon=True)
        self.number, self.ending = number, threading.Event()
        self.created, self.errors = 0, []

    def run(self):
        api, end = Api(), time.monotonic() + SECONDS_MAX
        for attempt in range(REQUESTS_MAX // WRITERS):
            if self.ending.is_set() or ENDING.is_set() or time.monotonic() > end:
                return
            try:
                status, reply = api.ask("POST", REPORTS, report(f"report-{self.number}-{attempt}"))
            except (OSError, http.client.HTTPException) as error:
                status, reply = None, repr(error)
            if status == 201:
                self.created += 1
            else:
                self.errors.append(reply["message"] if isinstance(reply, dict) else reply)
                self.ending.wait(RETRY_SECONDS)


class Flood(Run):
    """The steps that both servers share. `steps` has the others."""

    def __init__(self, server):
        super().__init__(server)
        self.writers = []

    def all(self):
        if not self.step("the cluster starts with a Ready node", self.up):
            return
        self.api = Api()
        if self.step("the API server serves the custom resource", self.define):
            for name, what in self.steps().items():
                self.step(name, what)

    def stop(self):
        super().stop()
        for writer in self.writers:
            writer.ending.set()

    def define(self):
        schema = {"type": "object", "properties": {"text": {"type": "string"}}}
        version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}
        spec = {"group": GROUP, "scope": "Namespaced", "names": {"kind": "Report", "plural": "reports"}, "versions": [version]}
        definition = {"metadata": {"name": f"reports.{GROUP}"}, "spec": spec}
        self.api.do("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
        until(30, "reports can be listed", lambda: self.api.get(REPORTS))
        return f"reports.{GROUP}"

    def created(self):
        return sum(writer.created for writer in self.writers)

    def refused(self, words):
        return sum(words in error for writer in self.writers for error in writer.errors[:])

    def flood(self, words):
        """Starts the flood, and waits until it is refused with these words. The flood goes on."""
        from_ = time.monotonic()
        self.writers = [Writer(number) for number in range(WRITERS)]
        for writer in self.writers:
            writer.start()
        until(SECONDS_MAX, f"the error {words!r}", lambda: self.refused(words) >= 10 * WRITERS)
        return f"after {self.created()} objects and {time.monotonic() - from_:.0f} s"


class EtcdFlood(Flood):
    def __init__(self, binary):
        super().__init__(lab.Server("etcd", binary, STORE_FLAG))

    def steps(self):
        return {
            "the flood ends in NOSPACE": lambda: self.flood(NO_SPACE),
            "no pod can be created": self.no_pod,
            "the node cannot renew its lease": self.no_renewal,
            "no report can be deleted": lambda: self.no_space("DELETE", f"{REPORTS}/report-0-0"),
        }

    def no_space(self, method, path, body=None, **more):
        status, reply = self.api.ask(method, path, body, **more)
        require(status >= 500 and NO_SPACE in str(reply), f"{method} {path}: {status} {str(reply)[:200]}")
        return reply["message"]

    def no_pod(self):
        pod = {"metadata": {"name": "late"}, "spec": {"containers": [{"name": "c", "image": "localhost/pause:1"}]}}
        return self.no_space("POST", "/api/v1/namespaces/default/pods", pod)

    def no_renewal(self):
        log = lab.STATE / "log" / "1.kubelet.log"
        failed = lambda: [line for line in log.read_text(errors="replace").splitlines() if "update lease" in line and NO_SPACE in line]
        return f"{len(until(60, 'a refused renewal', failed, every=1))} refusals in the kubelet's log"


class QuorateFlood(Flood):
    FILE = lab.STATE / "quotas.yaml"

    def __init__(self, binary):
        super().__init__(lab.Server("quorate", binary, STORE_FLAG, f"--quorate-quota-file={self.FILE}"))

    def steps(self):
        self.renewals = Renewals()
        self.renewals.start()
        return {
            "the flood stops at its quota": lambda: self.flood(OVER_QUOTA),
            "`top` names the resource first": self.top,
            "`usage` names the resource first": self.usage,
            "pods still start": lambda: self.schedule("during-flood"),
            "the node stays Ready": self.renewed_during_flood,
            "the prefix stays within the stated bound": self.bounded,
            "`kubectl delete` marks every object": self.delete,
            "the removal of the finalizers frees the prefix": self.finalize,
            "the prefix takes new objects": lambda: self.api.do("POST", REPORTS, report("new"))["metadata"]["name"],
            "no alarm is raised": self.no_alarm,
            "the server logged no error": self.server_log,
        }

    def up(self):
        lab.STATE.mkdir(parents=True)
        self.FILE.write_text(f"quotas:\n  - prefix: {PREFIX}\n    bytes: {PREFIX_BYTES}\n")
        return super().up()

    def ctl(self, *arguments):
        return json.loads(lab.ask(self.server.binary, "ctl", *arguments, "--write-out=json"))

    def stored(self):
        """Returns the usage of the prefix, counted apart from its quota."""
        return self.ctl("usage", PREFIX)["prefixes"][0]

    def top(self):
        shares = []
        for order, field in (("requests", "requests"), ("written", "written_bytes"), ("errors", "errors")):
            window = self.ctl("top", "--window=10s" if order == "requests" else "--window=5m", f"--sort={order}")["windows"][0]
            first = window["prefixes"][0]
            require(first["prefix"].startswith(PREFIX), f"by {order}, the first row is {first}")
            shares.append(f"{first[field] / window['prefixes_total'][field]:.0%} of {field}")
        return f"{first['prefix']}: {', '.join(shares)}"

    def usage(self):
        whole, *below = self.ctl("usage")["prefixes"]
        first = next(row for row in below if row["prefix"] != "/registry/")
        require(first["prefix"] == f"/registry/{GROUP}/", f"the first prefix is {first}")
        return f"{first['prefix']}: {first['keys']} keys, {first['live_bytes'] / whole['live_bytes']:.0%} of the live bytes"

    def renewed_during_flood(self):
        before = len(self.renewals.times)
        until(90, "three more renewals", lambda: len(self.renewals.times) >= before + 3)
        require(all(writer.is_alive() for writer in self.writers), "the flood has ended too early")
        return self.renewed()

    def bounded(self):
        for writer in self.writers:
            writer.ending.set()
            writer.join()
        stored = self.stored()
        one_write = stored["live_bytes"] // stored["keys"] + 1
        bound = PREFIX_BYTES + len(lab.MEMBERS) * (PREFIX_BYTES // 100 + one_write)
        require(PREFIX_BYTES - 2 * one_write < stored["live_bytes"] <= bound, f"{stored} is outside of the bound {bound}")
        require(stored["keys"] == self.created(), f"{stored['keys']} keys for {self.created()} objects")
        others = collections.Counter(error for writer in self.writers for error in writer.errors if OVER_QUOTA not in error)
        require(not others, f"other errors: {others.most_common(3)}")
        share = stored["live_bytes"] / PREFIX_BYTES
        return f"{stored['keys']} objects, {share:.1%} of the quota, {self.refused(OVER_QUOTA)} refusals"

    def reports(self):
        return [each["metadata"] for page in self.api.pages(REPORTS) for each in page["items"]]

    def delete(self):
        """Each deletion is a put that makes an object of the full prefix larger."""
        from_ = time.monotonic()
        lab.run("exec", "cp", "kubectl", "delete", f"reports.{GROUP}", "--all", "--wait=false")
        marked = sum("deletionTimestamp" in each for each in self.reports())
        require(marked == self.created(), f"{marked} of {self.created()} objects are marked")
        share = self.stored()["live_bytes"] / PREFIX_BYTES
        return f"{marked} objects in {time.monotonic() - from_:.0f} s, now {share:.1%} of the quota"

    def finalize(self):
        from_ = time.monotonic()
        for each in self.reports():
            self.api.do("PATCH", f"{REPORTS}/{each['name']}", {"metadata": {"finalizers": None}}, kind=MERGE)
        stored = self.stored()
        require(stored["keys"] == stored["live_bytes"] == 0, f"the prefix still has {stored}")
        return f"0 keys after {time.monotonic() - from_:.0f} s"

    def no_alarm(self):
        alarms = self.ctl("alarm", "list").get("alarms")
        require(not alarms, alarms)
        return "none"
