"""The scenarios of suite.py for rendered charts and for Prometheus."""

import contextlib
import json
import pathlib
import re
import socket
import subprocess
import tempfile
import urllib.parse
import urllib.request

from kube import (
    NAMESPACE,
    TOP,
    Failure,
    check,
    get,
    inside,
    kubectl,
    pods,
    ready,
    run,
    temporary,
    until,
    url_host,
)
from security import OPERATOR

CHART = TOP / "charts" / "quorate-operator"
ALERTS = CHART / "monitoring" / "alerts.yaml"
# Each of these metrics exists only with something that the cluster `demo` may lack.
OPTIONAL_METRICS = (
    "quorate_backup_",  # a backup schedule
    "quorate_cluster_recoverable",  # bootstrap.fromNewest
    "quorate_operator_steps_total",  # a step of this operator process
    "etcd_debugging_server_alarms",  # an alarm
)


def operator_pods():
    found = get("pods", "", "-l", OPERATOR)["items"]
    return [pod for pod in found if "deletionTimestamp" not in pod["metadata"]]


def operator_readiness():
    """Returns the status of the condition Ready of each operator pod."""
    conditions = [one for pod in operator_pods() for one in pod["status"].get("conditions", [])]
    return [one["status"] for one in conditions if one["type"] == "Ready"]


def shell(script, text=None):
    """Runs commands as a user whose current context is the suite's, with `default` as its namespace."""
    config = json.loads(kubectl("config", "view", "--minify", "--flatten", "-o", "json"))
    config["contexts"][0]["context"]["namespace"] = "default"
    with tempfile.NamedTemporaryFile("w") as file:
        json.dump(config, file)
        file.flush()
        return run("env", f"KUBECONFIG={file.name}", "sh", "-ec", script, text=text, timeout=180)


def scrape_target(pod, **labels):
    """Returns a pod as a static target, with the port and the labels that the chart's ServiceMonitors choose."""
    ports = {port["name"]: port["containerPort"] for port in pod["spec"]["containers"][0]["ports"]}
    port = ports.get("metrics") or ports.get("client") or ports["http"]
    host = url_host(pod)
    return {"targets": [f"{host}:{port}"], "labels": {"namespace": NAMESPACE, "pod": pod["metadata"]["name"]} | labels}


@contextlib.contextmanager
def prometheus(jobs, rule_files=(ALERTS,)):
    """Runs Prometheus on a loopback port, by default with the chart's rules. Yields a function that calls its API."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        address = f"127.0.0.1:{unused.getsockname()[1]}"
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def api(path, **parameters):
        url = f"http://{address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        try:
            with without_proxy.open(url, timeout=10) as response:
                return json.load(response)["data"]
        except OSError as error:
            raise Failure(f"{url}: {error}") from error

    with tempfile.TemporaryDirectory() as directory:
        intervals = {"scrape_interval": "2s", "evaluation_interval": "2s"}
        config = {"global": intervals, "rule_files": [str(file) for file in rule_files], "scrape_configs": jobs}
        pathlib.Path(directory, "prometheus.yml").write_text(json.dumps(config))
        command = ["prometheus", f"--web.listen-address={address}", "--log.level=error"]
        with subprocess.Popen(command, cwd=directory) as process:
            try:
                yield api
            finally:
                process.kill()


def is_monitored(api, target_count):
    """Returns True if the rules work on the scraped metrics of `demo`. Raises a Failure with the reason otherwise."""
    targets = api("targets")["activeTargets"]
    down = {one["scrapeUrl"]: one["lastError"] for one in targets if one["health"] != "up"}
    check(len(targets) == target_count and not down, f"{len(targets)} of {target_count} targets exist; down: {down}")
    rules = {rule["name"]: rule for group in api("rules")["groups"] for rule in group["rules"]}
    for name, rule in rules.items():
        check(rule["health"] == "ok", f"{name} is not evaluated: {rule.get('lastError')}")
        for metric in re.findall(r"\b(?:quorate|etcd)_\w+", rule["query"]):
            query = f"{metric} and ignoring (le) quorate_ready" if metric.startswith("etcd_") else metric
            check(metric.startswith(OPTIONAL_METRICS) or api("query", query=query)["result"], f"{name} lacks {query}")
    check(not rules["QuorateOperatorMetricsAbsent"]["alerts"], "no operator is active")
    unscraped = [alert["labels"]["cluster"] for alert in rules["QuorateMemberMetricsAbsent"]["alerts"]]
    check("demo" not in unscraped, "the members' metrics do not match the cluster demo")
    return True


class GitOpsScenarios:
    def templated(self):
        """The rendered chart and its pasted notes give a cluster. An operator without its rights is not ready."""
        namespace = f"{NAMESPACE}-templated"
        repository, tag = self.image.rsplit(":", 1)
        values = [f"image.repository={repository},image.tag={tag}", *self.values]
        values.append(f"crds.install=false,replicas=1,watchNamespace={namespace}")
        release = ["templated", str(CHART), "--namespace", namespace, "--set", ",".join(values)]
        manifests = run("helm", "template", *release)
        notes = run("helm", "install", "--dry-run=client", *release).split("\nNOTES:\n")[1]
        with inside(namespace), contextlib.ExitStack() as undo:
            kubectl("create", "namespace", namespace)
            undo.callback(kubectl, "delete", "namespace", namespace)
            undo.callback(shell, "kubectl delete --ignore-not-found -f -", manifests)
            shell("kubectl apply -f -", manifests)
            until(90, "the operator is ready", lambda: operator_readiness() == ["True"])
            try:
                shell("\n".join(line for line in notes.splitlines() if line.startswith("  ")))
                ready("trial", seconds=10)
            finally:
                kubectl("delete", "qc", "trial", "--ignore-not-found")
            kubectl("delete", "rolebinding", f"{namespace}:templated")
            until(90, "the operator without its rights is not ready", lambda: operator_readiness() == ["False"])

    def scrape(self):
        """Prometheus 3 scrapes the operator and the members, and finds the metrics that the alerts use."""
        version = run("prometheus", "--version")
        check("version 3." in version, f"this is not Prometheus 3; run `tests/lab/install prometheus`: {version}")
        ready("demo")
        operators = [scrape_target(pod) for pod in operator_pods()]
        members = [scrape_target(pod, cluster="demo") for pod in pods("demo").values()]
        jobs = [
            {"job_name": "operator", "honor_labels": True, "static_configs": operators},
            {"job_name": "members", "static_configs": members},
        ]
        # The metrics of a limit exist only while a quota has that limit.
        limits = {"keys": 100, "bytes": "1MB", "writtenBytesPerSecond": "1MB/s"}
        spec = {"clusterRef": {"name": "demo"}, "prefix": "scraped/", "limits": limits}
        with temporary("quorate.io/v1alpha1", "QuorateQuota", "scraped", spec=spec), prometheus(jobs) as api:
            until(60, "Prometheus monitors demo", lambda: is_monitored(api, len(operators) + len(members)))
