"""The scenario of suite.py for the chart's alerts. Prometheus runs on this machine, so the scenario needs the lab.

The lab has no Prometheus operator, so `Monitor` does that operator's part. It renders the chart, turns the ServiceMonitors
into scrape jobs with the same relabelings, and lists their targets. Beside the chart's rules, it loads rules with the
thresholds of etcd's mixin.
"""

import contextlib
import json
import pathlib
import re
import tempfile
import time

from backups import condition, scheduled
from gitops import CHART, operator_pods, prometheus
from kube import (
    NAMESPACE,
    TOP,
    Failure,
    check,
    get,
    kubectl,
    pods,
    run,
    until,
    url_host,
)
from security import ctl

NAME = "alerted"
# This cluster has a small quota. For any load, etcd's rules would predict that it will be full soon.
SMALL = "alerted-small"
QUOTA_MIB = 1
VALUE_BYTES = 30_000
ETCD_RULES = TOP / "tests" / "hosts" / "alerts" / "etcd-thresholds.yaml"
ETCD_JOB_PREFIX = f"etcd/{NAMESPACE}/"
SCRAPE_SECONDS = 5
# Replaces the `for` of every rule.
PENDING_SECONDS = 10
# Long enough for several scrapes, commits of the state store, and uploads of the archiver.
LOAD_SECONDS = 30


def shortened(rules):
    return re.sub(r"(?m)^( +for:) \w+$", rf"\1 {PENDING_SECONDS}s", rules)


def rendered_monitoring():
    """Returns the specs of the chart's monitoring objects, by kind and name."""
    values = f"watchNamespace={NAMESPACE},monitoring.serviceMonitors=true,monitoring.alerts=true,monitoring.etcdJobLabel=true"
    release = ["quorate-operator", str(CHART), "--namespace", NAMESPACE, "--set", values]
    text = run("helm", "template", *release, "--show-only", "templates/monitoring.yaml")
    # Python has no YAML parser. With --local, kubectl converts an object whose CRD is not installed.
    convert = ["patch", "--local", "--filename=-", "--type=merge", "--patch={}", "--output=json"]
    documents = [document for document in re.split(r"(?m)^---$", shortened(text)) if "kind:" in document]
    objects = [json.loads(kubectl(*convert, text=document)) for document in documents]
    return {(found["kind"], found["metadata"]["name"]): found["spec"] for found in objects}


def relabel_configs(relabelings):
    """Converts the field names of a ServiceMonitor to those of Prometheus, such as `targetLabel` to `target_label`."""
    return [{re.sub("([A-Z])", r"_\1", field).lower(): value for field, value in step.items()} for step in relabelings]


def meta_labels(role, found):
    """Returns the labels that Prometheus' service discovery derives from a pod or a Service."""
    metadata = found["metadata"]
    labels = {f"label_{re.sub('[^A-Za-z0-9]', '_', key)}": value for key, value in metadata["labels"].items()}
    return {f"__meta_kubernetes_{role}_{key}": value for key, value in (labels | {"name": metadata["name"]}).items()}


def endpoint_targets(service, service_pods, port_name):
    """Returns a target for each pod that has an address and this port. The Prometheus operator adds the same labels."""
    targets = []
    for pod in service_pods:
        ports = {port["name"]: port["containerPort"] for port in pod["spec"]["containers"][0]["ports"]}
        if port_name in ports and pod["status"].get("podIP"):
            labels = {"job": service["metadata"]["name"], "namespace": NAMESPACE, "pod": pod["metadata"]["name"]}
            labels |= {"__meta_kubernetes_namespace": NAMESPACE} | meta_labels("service", service) | meta_labels("pod", pod)
            targets.append({"targets": [f"{url_host(pod)}:{ports[port_name]}"], "labels": labels})
    return targets


def concerns(labels, name):
    """Returns whether an alert is about this cluster, its schedule of the same name, or the operator."""
    job = labels.get("job", "")
    cluster_of_job = job.removeprefix(ETCD_JOB_PREFIX) if job.startswith(ETCD_JOB_PREFIX) else None
    return (labels.get("cluster") or labels.get("schedule") or cluster_of_job) in (name, None)


class Monitor:
    """A Prometheus that scrapes the operator and the members of both clusters, until `undo` ends."""

    def __init__(self, undo):
        self.directory = pathlib.Path(undo.enter_context(tempfile.TemporaryDirectory()))
        specs = rendered_monitoring()
        (self.of_operator,) = specs["ServiceMonitor", "quorate-operator"]["endpoints"]
        self.of_members = specs["ServiceMonitor", "quorate-operator-members"]
        rules = {"chart.yaml": json.dumps(specs["PrometheusRule", "quorate-operator"])}
        rules["etcd.yaml"] = shortened(ETCD_RULES.read_text())
        for file, text in rules.items():
            (self.directory / file).write_text(text)

        self.discover()
        jobs = [self.scrape_job(endpoint) for endpoint in [self.of_operator, *self.of_members["endpoints"]]]
        self.api = undo.enter_context(prometheus(jobs, [self.directory / file for file in rules]))

    def targets_file(self, endpoint):
        return self.directory / f"{endpoint['port']}.json"

    def scrape_job(self, endpoint):
        return {
            "job_name": endpoint["port"],
            "scrape_interval": f"{SCRAPE_SECONDS}s",
            "scrape_timeout": f"{SCRAPE_SECONDS}s",
            "honor_labels": endpoint.get("honorLabels", False),
            "file_sd_configs": [{"files": [str(self.targets_file(endpoint))]}],
            "relabel_configs": relabel_configs(endpoint.get("relabelings", [])),
            "metric_relabel_configs": relabel_configs(endpoint.get("metricRelabelings", [])),
        }

    def discover(self):
        """Tells Prometheus the present pods. As with real service discovery, a deleted pod stops being a target."""
        metrics_service = {"metadata": {"name": "quorate-operator-metrics", "labels": {}}}
        self.publish(self.of_operator, endpoint_targets(metrics_service, operator_pods(), self.of_operator["port"]))

        selector = ",".join(f"{key}={value}" for key, value in self.of_members["selector"]["matchLabels"].items())
        services = get("services", "", "-l", f"{selector},quorate.io/cluster in ({NAME},{SMALL})")["items"]
        members = {name: pods(name).values() for name in (NAME, SMALL)}
        for endpoint in self.of_members["endpoints"]:
            targets = []
            for service in services:
                targets += endpoint_targets(service, members[service["metadata"]["labels"]["quorate.io/cluster"]], endpoint["port"])
            self.publish(endpoint, targets)

    def publish(self, endpoint, targets):
        # Prometheus watches the file, and must not read half of it.
        draft = self.directory / "draft"
        draft.write_text(json.dumps(targets))
        draft.replace(self.targets_file(endpoint))

    def query(self, expression):
        """Returns the labels of each series in the result."""
        return [series["metric"] for series in self.api("query", query=expression)["result"]]

    def wait_for_alerts(self, name, required, tolerated=()):
        """Waits until the required alerts fire for a cluster, and the chart has no other alert except the tolerated ones."""
        began = time.monotonic()

        def are_raised():
            self.discover()
            alerts = [labels for labels in self.query("ALERTS") if concerns(labels, name)]
            active = {labels["alertname"] for labels in alerts}
            firing = {labels["alertname"] for labels in alerts if labels["alertstate"] == "firing"}
            unexpected = {alert for alert in active if alert.startswith("Quorate")} - {*required, *tolerated}
            check(firing >= set(required) and not unexpected, f"active: {sorted(active)}; firing: {sorted(firing)}")
            return True

        until(60, f"the alerts of {name} are {required}", are_raised)
        print(f"    {name}: {', '.join(required) or 'no alert'} after {time.monotonic() - began:.0f} s")


def check_silence(monitor):
    """Checks that no alert fires for the large cluster during LOAD_SECONDS, although all rules have their data."""
    members = f'etcd_server_has_leader{{job="{ETCD_JOB_PREFIX}{NAME}"}}'
    until(30, "three members are scraped under etcd's job name", lambda: len(monitor.query(members)) == 3)
    until(30, "the archive's lag is scraped", lambda: monitor.query(f'quorate_backup_archive_lag_seconds{{schedule="{NAME}"}}'))
    # Prometheus evaluates its rules before its first scrape, and so begins with alerts for absent metrics.
    monitor.wait_for_alerts(NAME, [])

    time.sleep(LOAD_SECONDS)
    fired = monitor.query(f'max_over_time(ALERTS{{alertstate="firing"}}[{LOAD_SECONDS}s])')
    fired = [labels for labels in fired if concerns(labels, NAME)]
    check(not fired, f"a healthy cluster has raised {fired}")
    for group in monitor.api("rules")["groups"]:
        for rule in group["rules"]:
            check(rule["health"] == "ok", f"{rule['name']} is not evaluated: {rule.get('lastError')}")


def fill_store():
    for number in range(2 * QUOTA_MIB * 2**20 // VALUE_BYTES):
        try:
            ctl(SMALL, "put", f"large/{number}", "v" * VALUE_BYTES)
        except Failure as error:
            # The error begins with the command, which has the whole value.
            check("database space exceeded" in str(error), f"a put has failed: {str(error)[-300:]}")
            return
    raise Failure("the store has taken twice its quota")


def check_full_store(monitor):
    monitor.wait_for_alerts(SMALL, [])
    fill_store()
    monitor.wait_for_alerts(SMALL, ["QuorateQuotaAlmostUsed", "QuorateAlarmRaised", "EtcdQuotaNearlyReached"])

    # The store has space again, so the alarm ends by itself.
    deletion = json.loads(ctl(SMALL, "del", "--prefix", "large/", "--write-out=json"))
    ctl(SMALL, "compaction", "--physical", str(deletion["header"]["revision"]))
    monitor.wait_for_alerts(SMALL, [])


class AlertScenarios:
    def alerts(self):
        """A healthy cluster under load raises no alert. A full store, a stopped archiver and a lost quorum raise theirs."""
        with contextlib.ExitStack() as undo:
            undo.enter_context(self.cluster(SMALL, 1, config={"quotaBytes": f"{QUOTA_MIB}Mi", "compactWhenFull": False}))
            undo.enter_context(self.cluster(NAME))
            undo.enter_context(scheduled(NAME, self.target(NAME), continuous={}))
            condition(NAME, "Ready", "True")
            with self.writes(NAME):
                monitor = Monitor(undo)
                check_silence(monitor)

            # While all nodes are cordoned, the replacement of a deleted pod stays Pending.
            for node in get("nodes")["items"]:
                undo.callback(kubectl, "uncordon", node["metadata"]["name"])
                kubectl("cordon", node["metadata"]["name"])

            # The archive needs a minute to fall behind. The small cluster is filled meanwhile.
            kubectl("delete", "pod", "-l", f"quorate.io/archiver={NAME}", "--wait=false")
            check_full_store(monitor)
            monitor.wait_for_alerts(NAME, ["QuorateArchiveLagging"], tolerated=["QuorateBackupFailing"])

            kubectl("delete", "pod", f"{NAME}-1", f"{NAME}-2", "--wait=false")
            outage = ["QuorateNoQuorum", "QuorateMembersMissing", "EtcdLeaderless"]
            monitor.wait_for_alerts(NAME, outage, tolerated=["QuorateArchiveLagging", "QuorateBackupFailing"])
