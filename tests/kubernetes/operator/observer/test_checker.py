"""Run in tests/kubernetes/operator: python3 -B -m unittest observer.test_checker"""

import unittest

from . import Observer, runs_image
from .checker import Facts, Json, Ledger, Timers, warnings_of


def status(*kinds: str) -> Json:
    return {"conditions": [{"type": kind, "status": "True", "reason": "Cause", "message": ""} for kind in kinds]}


def archive(end: int) -> list[str]:
    return ["a/timelines/1f-00000000000000c1-2-start", f"a/chunks/1f/{end:019}-0", "a/chunks/2f/9999-0"]


class CheckerTest(unittest.TestCase):
    def setUp(self) -> None:
        self.status: Json = status("Ready", "Available", "Recoverable") | {
            "clusterID": "c1", "members": [{"name": "c-0"}], "security": {"endpoint": "https://c"},
            "forecast": {"source": "a@c1", "revision": 1}, "quotaBytes": "2Gi",
        }
        metadata = {"name": "c", "namespace": "n", "uid": "u", "resourceVersion": "1"}
        self.cluster: Json = {"metadata": metadata, "spec": {"config": {"quotaBytes": "2Gi"}}, "status": self.status}
        self.capacity = {"storage": "10Gi"}
        reference = {"clusterRef": {"name": "c"}}
        self.observer = Observer("n", "new", None, None)
        self.objects = self.observer.namespaces["n"]
        self.objects.update(
            operators={"o": {"spec": {"replicas": 1, "template": {"spec": {"containers": [{"image": "new"}]}}}}},
            pods={"c-0": {"status": status("Ready")}},
            services={"c": {}, "c-peers": {}},
            secrets={name: {} for name in ("c-ca", "c-members", "c-root", "c-client", "app")},
            configmaps={"c-quotas": {}, "c-backend-quota": {}},
            statefulsets={"c": {}},
            poddisruptionbudgets={"c": {}},
            persistentvolumeclaims={"d": {"metadata": {"labels": {"quorate.io/cluster-uid": "u"}}, "status": {"capacity": self.capacity}}},
            quorateusers={"app": {"metadata": {"name": "app"}, "spec": reference | {"secretName": "app"}, "status": status("Ready")}},
            quoratequotas={"q": {"spec": reference, "status": status("Enforced")}},
            quoratebackupschedules={"s": {"spec": dict(reference)}},
        )

    def times(self, error: str | None = None, bucket: list[str] | None = None) -> list[int]:
        """Returns the second of each finding."""
        timers = Timers()
        facts = Facts(self.cluster, self.objects, error, bucket)
        return [second for second in range(300) for _ in timers.advance(facts, 1)]

    def test_true_status_has_no_finding(self) -> None:
        self.assertEqual(self.times(bucket=archive(1)), [])

    def test_missing_object_is_found_in_time(self) -> None:
        others = ("secrets", "configmaps", "statefulsets", "poddisruptionbudgets", "quoratebackupschedules")
        cases = [("services", "c", [61, 61]), ("pods", "c-0", [61, 61]), ("services", "c-peers", [91])]
        for resource, name, expected in cases + [(kind, name, [91]) for kind in others for name in self.objects[kind]]:
            self.setUp()
            del self.objects[resource][name]
            self.assertEqual(self.times(), expected, name)

    def test_failed_put_contradicts_only_good_status(self) -> None:
        self.assertEqual(self.times("refused"), [61, 61])
        self.assertEqual(self.times("database space exceeded"), [61])
        self.status.update(status())
        self.assertEqual(self.times("refused"), [])

    def test_stalls_and_interrupted_failures_are_no_findings(self) -> None:
        timers = Timers()
        for error in ["timeout", "timeout", "timeout", None] * 9:
            self.assertEqual(timers.advance(Facts(self.cluster, self.objects, error), 100), [])

    def test_small_volume_needs_its_condition(self) -> None:
        self.capacity["storage"] = "10G"
        self.assertEqual(self.times(), [91])
        self.status.update(status("Ready", "SmallStorage"))
        self.assertEqual(self.times(), [])

    def test_derived_quota_must_follow_the_lesser_of_request_and_capacity(self) -> None:
        del self.cluster["spec"]["config"]["quotaBytes"]
        self.objects["persistentvolumeclaims"]["d"]["spec"] = {"resources": {"requests": {"storage": "20Gi"}}}
        self.assertEqual(self.times(), [])
        self.capacity["storage"] = "1Ti"
        self.assertEqual(self.times(), [91])
        self.status["quotaBytes"] = "4Gi"
        self.assertEqual(self.times(), [])

    def test_derived_quota_must_be_reported_and_fit_a_volume_or_have_a_warning(self) -> None:
        del self.cluster["spec"]["config"]["quotaBytes"]
        self.status["quotaBytes"] = "200Gi"
        self.assertEqual(self.times(), [91])
        self.status.update(status("Ready", "StorageLimited"))
        self.assertEqual(self.times(), [])
        del self.status["quotaBytes"]
        self.assertEqual(self.times(), [91])

    def test_suspended_schedule_contradicts_recoverable(self) -> None:
        self.objects["quoratebackupschedules"]["s"]["spec"]["suspend"] = True
        self.assertEqual(self.times(), [91])

    def test_forecast_must_match_the_bucket(self) -> None:
        self.assertEqual(self.times(bucket=archive(2)), [181])
        self.assertEqual(self.times(bucket=[]), [181])

    def test_forecast_may_lag_briefly_under_writes(self) -> None:
        for lag, is_found in [(170, False), (190, True)]:
            timers = Timers()
            findings = []
            for second in range(600):
                self.status["forecast"]["revision"] = second
                findings += timers.advance(Facts(self.cluster, self.objects, None, archive(second + lag)), 1)
            self.assertEqual(bool(findings), is_found)

    def test_stopped_or_released_operator_does_not_count(self) -> None:
        self.assertTrue(runs_image(self.objects, "new"))
        self.assertFalse(runs_image(self.objects, "newer"))
        self.objects["operators"]["o"]["spec"]["replicas"] = 0
        self.assertFalse(runs_image(self.objects, "new"))

    def test_alarming_phases_are_warnings(self) -> None:
        for phase, expected in [("Scaling", []), ("Degraded", ["Degraded"]), ("Repairing", ["Repairing"])]:
            self.assertEqual(list(warnings_of({"status": {"phase": phase}})), expected)

    def test_repeated_list_repeats_no_warning(self) -> None:
        self.status.update(status("Degraded"))
        event = {"metadata": self.cluster["metadata"], "reason": "Other", "involvedObject": {"kind": "QuorateCluster", "name": "c"}}
        self.observer.begin("scale")
        for _ in range(2):
            self.observer.replace("quorateclusters", [self.cluster], is_history=False)
            self.observer.replace("events", [event], is_history=False)
        self.assertEqual(len(self.observer.end("scale")), 2)

    def test_findings_and_warnings_follow_their_cluster(self) -> None:
        ledger = Ledger()
        ledger.running = {"faulty": {"a*": {"NoQuorum"}}, "routine": {"b": set()}}
        ledger.findings = [(name, name) for name in ("a1", "b", "stray")]
        self.assertFalse(ledger.is_expected("b", "NoQuorum", 0) or ledger.is_expected("a1", "Other", 0))
        self.assertEqual([ledger.end(name, 0) for name in ("faulty", "routine")], [["a1", "stray"], ["b"]])
        self.assertEqual([ledger.is_expected("a1", "NoQuorum", now) for now in (119, 121)], [True, False])
