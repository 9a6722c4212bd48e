"""A client changes one label of a large ConfigMap again and again. Each change stores the whole object anew.

On etcd, that history fills the store. Quorate compacts it early, and the API server must not notice.
"""

import json
import time

import lab
from checking import parse_metrics, total, until
from clients import Api, Renewals
from flood import MERGE, NO_SPACE
from harness.processes import require
from steps import Run

QUOTA_BYTES = 64 * 2**20
STORE_FLAG = f"--quota-backend-bytes={QUOTA_BYTES}"
OBJECT_BYTES = 500_000
CHANGES = 3 * QUOTA_BYTES // OBJECT_BYTES + 1
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
LARGE = f"{CONFIG_MAPS}/large"
# A cache counts each of its complete lists here.
LISTS = "apiserver_watch_cache_initializations_total"
# Each cache counts the progress notifications of its watch here.
NOTIFICATIONS = "etcd_bookmark_counts"


def series(metrics, name):
    return {line: value for line, value in metrics.items() if line.partition("{")[0] == name}


class Rewrite(Run):
    """The steps that both servers share. `steps` has the others."""

    def all(self):
        if not self.step("the cluster starts with a Ready node", self.up):
            return
        self.api = Api()
        if self.step("the ConfigMap is created", self.create):
            for name, what in self.steps().items():
                self.step(name, what)

    def up(self):
        # The API server keeps its usual five minutes between compactions, so it does not save the store by itself.
        lab.up(self.server, "")
        return "with a quota of 64 MiB"

    def create(self):
        self.api.do("POST", CONFIG_MAPS, {"metadata": {"name": "large"}, "data": {"text": "x" * OBJECT_BYTES}})
        return f"{OBJECT_BYTES} bytes"

    def first_failure(self):
        """Changes the label until three times the quota is written. Returns the first error, if there is one."""
        for number in range(CHANGES):
            status, reply = self.api.ask("PATCH", LARGE, {"metadata": {"labels": {"change": str(number)}}}, kind=MERGE)
            if status != 200:
                return f"change {number} of {CHANGES}: {status} {reply['message'] if isinstance(reply, dict) else reply}"
        return None


class EtcdRewrite(Rewrite):
    def __init__(self, binary):
        super().__init__(lab.Server("etcd", binary, STORE_FLAG))

    def steps(self):
        return {"the changes end in NOSPACE": self.refused}

    def refused(self):
        failure = self.first_failure()
        require(NO_SPACE in (failure or ""), failure or "no change has failed")
        return failure


class QuorateRewrite(Rewrite):
    def __init__(self, binary):
        super().__init__(lab.Server("quorate", binary, STORE_FLAG, "--quorate-compact-when-full"))
        self.lists = {}

    def steps(self):
        self.renewals = Renewals()
        self.renewals.start()
        return {
            "no change fails": self.accepted,
            "no cache has listed again": self.same_lists,
            "no cache lists again after the kill of each member": self.restarts,
            "pods still start": lambda: self.schedule("after-rewrites"),
            "the node stays Ready": self.renewed,
            "no alarm is raised": self.no_alarm,
            "the server logged no error": self.server_log,
        }

    def api_series(self, name):
        return series(parse_metrics(self.api.get("/metrics")), name)

    def accepted(self):
        self.lists = self.api_series(LISTS)
        from_ = time.monotonic()
        failure = self.first_failure()
        require(not failure, failure)
        rate = CHANGES * OBJECT_BYTES / 1e6 / (time.monotonic() - from_)
        pages = [parse_metrics(lab.page(member, "/metrics")) for member in lab.MEMBERS]
        compactions = sum(total(page, "quorate_early_compactions_total") for page in pages)
        require(compactions > 0, "the store has never been full")
        return f"{CHANGES} changes at {rate:.1f} MB/s, {compactions:.0f} early compactions"

    def same_lists(self):
        now = self.api_series(LISTS)
        again = [line for line, count in self.lists.items() if now[line] != count]
        require(self.lists and not again, f"{len(again)} of {len(self.lists)} caches, such as {again[:3]}")
        return f"{len(self.lists)} caches"

    def wait_for_watches(self):
        """Waits until the watch of each cache has had a progress notification, which shows that it is open."""
        before = self.api_series(NOTIFICATIONS)
        require(len(before) >= len(self.lists), f"only {len(before)} caches have ever had a progress notification")

        def have_all_risen():
            now = self.api_series(NOTIFICATIONS)
            return all(now[line] > count for line, count in before.items())

        until(60, "each cache gets a progress notification", have_all_risen, every=1)

    def restarts(self):
        """An idle watch resumes from its last progress notification, so that revision must not be compacted."""
        for member in lab.MEMBERS:
            self.wait_for_watches()
            self.server.kill([member])
            self.server.start([member])
            until(60, "the members pass kubeadm's probes", self.server.probe)
        self.wait_for_watches()
        return self.same_lists()

    def no_alarm(self):
        alarms = json.loads(lab.ask(self.server.binary, "ctl", "alarm", "list", "--write-out=json")).get("alarms")
        require(not alarms, alarms)
        return "none"
