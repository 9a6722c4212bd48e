"""The scenario of suite.py for the plugin at a terminal. It runs the real kubectl against a mock of the API server."""

import contextlib
import http.server
import json
import os
import pathlib
import pty
import select
import shutil
import signal
import ssl
import tempfile
import threading
import time
import urllib.parse
from typing import Any

import pki
from kube import Failure, check, cluster, run
from security import manifest, refused

PROMPT = "Enter the code AB-12: "
# As real helpers do, this one asks only while it has no token.
HELPER = f"""#!/bin/sh
if [ ! -s "$0.token" ]; then
  printf '{PROMPT}' >&2
  read -r token && echo "$token" > "$0.token"
fi
printf '{{"apiVersion": "client.authentication.k8s.io/v1", "kind": "ExecCredential", "status": {{"token": "%s"}}}}' "$(cat "$0.token")"
"""
GROUP = "quorate.io/v1alpha1"
# The kinds of each API, with their short names.
KINDS = {
    "v1": {"Pod": "po", "Namespace": "ns"},
    "batch/v1": {"Job": "job"},
    GROUP: {"QuorateCluster": "qc", "QuorateBackup": "qb", "QuorateBackupSchedule": "qbs", "QuorateUser": "qu", "QuorateQuota": "qq"},
}
LOG = "".join(f"line {number}\n" for number in range(20))

Json = dict[str, Any]


def condition(kind: str, message: str) -> Json:
    return {"type": kind, "status": "True", "reason": kind, "message": message, "lastTransitionTime": "2026-01-01T00:00:00Z"}


def stored_objects() -> list[Json]:
    def pod(name: str) -> Json:
        container = {"name": "quorate", "state": {"running": {}}}
        metadata = {"name": name, "namespace": "shop", "labels": {"quorate.io/cluster": "demo"}}
        status = {"conditions": [{"type": "Ready", "status": "True"}], "containerStatuses": [container]}
        return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": [{"name": "quorate"}]}, "status": status}

    members = [{"name": f"demo-{at}", "id": str(at), "role": "Follower", "healthy": True} for at in range(3)]
    demo = cluster("demo") | {"status": {"readyMembers": 3, "members": members, "conditions": [condition("Ready", "all 3 members serve")]}}
    demo["metadata"]["annotations"] = {"quorate.io/image": '{"repository": "quorate", "tag": "0.9.0"}'}
    asleep = {"status": {"phase": "Hibernated", "conditions": [condition("Hibernated", "all members are stopped")]}}
    return [
        demo, cluster("dormant", hibernated=True) | asleep, pod("demo-0"), pod("demo-1"),
        manifest("QuorateBackupSchedule", "nightly", "demo", schedule="@daily", target={"s3": {"bucket": "b"}}),
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}},
    ]


def discovery(path: str) -> Json | None:
    """Returns the documents by which kubectl finds the kinds, and leaves their validation to the server."""
    paths = {api: "api/v1" if api == "v1" else f"apis/{api}" for api in KINDS}
    groups = [{"name": api.split("/")[0], "versions": [{"groupVersion": api, "version": api.split("/")[1]}]} for api in KINDS if "/" in api]
    documents = {"/api": {"versions": ["v1"]}, "/apis": {"groups": groups}}
    documents["/openapi/v3"] = {"paths": {at: {"serverRelativeURL": f"/openapi/v3/{at}"} for at in paths.values()}}
    for api, kinds in KINDS.items():
        group, _, version = api.rpartition("/")
        resources = [
            {"name": f"{kind.lower()}s", "kind": kind, "shortNames": [short], "namespaced": kind != "Namespace", "verbs": ["get"]}
            for kind, short in kinds.items()
        ]
        documents[f"/{paths[api]}"] = {"groupVersion": api, "resources": resources}
        validated = {"parameters": [{"name": "fieldValidation", "in": "query"}]}
        patches = {kind: validated | {"x-kubernetes-group-version-kind": {"group": group, "version": version, "kind": kind}} for kind in kinds}
        documents[f"/openapi/v3/{paths[api]}"] = {"openapi": "3.0.0", "paths": {f"/{kind}": {"patch": one} for kind, one in patches.items()}}
    return documents.get(path)


class Api(http.server.BaseHTTPRequestHandler):
    """Stores objects. A backup is complete at once, and a Job has failed at once."""

    server: Any

    def respond(self) -> None:
        url = urllib.parse.urlsplit(self.path)
        code, body = (401, None) if self.headers["Authorization"] != "Bearer AB-12" else self.answer(url.path, urllib.parse.unquote(url.query))
        reason = "NotFound" if code == 404 else "Unauthorized"
        body = body or {"apiVersion": "v1", "kind": "Status", "status": "Failure", "code": code, "reason": reason, "message": url.path}
        content = (body if isinstance(body, str) else json.dumps(body)).encode()
        self.send_response(code)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_POST = do_DELETE = respond

    def answer(self, path: str, query: str) -> tuple[int, Json | str | None]:
        if document := discovery(path):
            return 200, document
        if path.endswith("/log"):
            return 200, None if "tailLines" in query else LOG
        if self.command == "POST":
            created = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            end = "Complete" if created["kind"] == "QuorateBackup" else "Failed"
            self.server.objects.append(created | {"status": {"revision": 7, "conditions": [condition(end, "mock")]}})
            self.server.on_create()
            return 201, created
        plural, _, name = path.split("/namespaces/shop/")[-1].removeprefix("/api/v1/").partition("/")
        found = [one for one in self.server.objects if f"{one['kind'].lower()}s" == plural]
        if not name:
            items = found if "labelSelector" not in query or "cluster=demo" in query else []
            api, kind = next((api, kind) for api in KINDS for kind in KINDS[api] if f"{kind.lower()}s" == plural)
            return 200, {"apiVersion": api, "kind": f"{kind}List", "metadata": {}, "items": items}
        named = next((one for one in found if one["metadata"]["name"] == name), None)
        if named and self.command == "DELETE":
            self.server.objects.remove(named)
        return (200, named) if named else (404, None)

    def log_message(self, *_: Any) -> None:
        pass


@contextlib.contextmanager
def api_server(directory: pathlib.Path):
    """Yields the mock, after writing its kubeconfig. kubectl sends credentials only by TLS."""
    files = pki.issue("api", pki.issue("ca"), "serverAuth", ["IP:127.0.0.1"])
    for name, text in (files | {"helper": HELPER}).items():
        (directory / name).write_text(text)
    (directory / "helper").chmod(0o755)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(directory / "tls.crt", directory / "tls.key")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Api) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        server.objects, server.on_create = stored_objects(), lambda: None
        helper = {"apiVersion": "client.authentication.k8s.io/v1", "command": str(directory / "helper"), "interactiveMode": "Always"}
        config = {
            "current-context": "team/mock",
            "contexts": [{"name": "team/mock", "context": {"cluster": "mock", "user": "me", "namespace": "shop"}}],
            "clusters": [{"name": "mock", "cluster": {"server": f"https://127.0.0.1:{server.server_port}", "certificate-authority": "ca.crt"}}],
            "users": [{"name": "me", "user": {"exec": helper}}],
        }
        (directory / "config").write_text(json.dumps(config))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


def at_terminal(directory: pathlib.Path, script: str) -> tuple[int, str]:
    """Runs a line of shell at a terminal, and answers each prompt once it is visible. Returns their number and the screen."""
    variables = {"PATH": f"{directory}:{os.environ['PATH']}", "HOME": str(directory), "KUBECONFIG": str(directory / "config")}
    pid, terminal = pty.fork()
    if pid == 0:
        os.execve("/bin/sh", ["sh", "-c", script], variables)
    screen, answers, give_up = "", 0, time.monotonic() + 120
    try:
        while select.select([terminal], [], [], max(0, give_up - time.monotonic()))[0]:
            try:
                screen += os.read(terminal, 1 << 16).decode().replace("\r", "")
            except OSError:
                # The last process has closed the terminal.
                return answers, screen
            if screen.endswith(PROMPT):
                os.write(terminal, b"AB-12\n")
                answers += 1
        raise Failure(f"`{script}` hangs after {screen!r}")
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        os.close(terminal)


def check_logins(directory: pathlib.Path, server: Any) -> None:
    def expire() -> None:
        (directory / "helper.token").unlink(missing_ok=True)

    def log_in(script: str, words: str, expected_prompts: int = 1) -> None:
        expire()
        prompts, screen = at_terminal(directory, script)
        check(prompts == expected_prompts and words in screen, f"`{script}` has asked {prompts} times: {screen}")

    for line in ["status qc", "logs qc", "restart qc", "backup qc", "console qc", "report qc"]:
        log_in(f"kubectl quorate {line} absent", "quorateclusters/absent")
    log_in("echo value | kubectl quorate ctl qc/absent -- put key", "quorateclusters/absent")
    log_in("kubectl quorate restore qc/absent --newest", "no object names a target of absent")
    log_in("kubectl quorate import qc/demo --from=http://old:2379", "choose another name")
    log_in("kubectl quorate console qc/demo", "set `interactiveMode: IfAvailable`")

    # The token expires in the middle of a command.
    server.on_create = expire
    log_in("kubectl quorate backup qc/demo --schedule qbs/nightly", "has revision 7", 2)
    log_in("kubectl quorate backups qc/demo", "cannot list s3://b", 2)
    check(all(one["kind"] != "Job" for one in server.objects), "the Job of the listing is left")
    log_in("kubectl __complete quorate status ''", ":4", 0)


def check_habits(directory: pathlib.Path) -> None:
    (directory / "helper.token").write_text("AB-12")

    def output(script: str) -> str:
        return at_terminal(directory, script)[1]

    status = json.loads(output("kubectl quorate status quoratecluster.quorate.io/demo -o json"))
    check("pod demo-2 is missing" in status["warnings"][0] and len(status["schedules"]) == 1, f"the JSON is {status}")
    corrected = status["cluster"]["status"]
    check((corrected["readyMembers"], corrected["conditions"][0]["status"]) == (2, "Unknown"), f"the JSON has {corrected}")
    check("\n    name: demo\n" in output("kubectl quorate status demo -o yaml"), "the YAML lacks the cluster")
    screen = output("kubectl quorate status dormant")
    check("Hibernated: all members are stopped" in screen and '"hibernated":false' in screen, screen)

    lines = output("kubectl quorate logs demo").splitlines()
    check(len(lines) == 40 and "[pod/demo-1/quorate] line 0" in lines, f"the logs are {lines}")
    check(output("kubectl quorate logs demo --member pod/demo-1") == LOG, "the logs of one member differ")
    check("is hibernated" in output("kubectl quorate logs dormant"), "a hibernated cluster has logs")
    check(run("kubectl", "quorate", "version") == run("kubectl", "quorate", "--version"), "the versions differ")
    refused("expected NAME or qc/NAME", run, "kubectl", "quorate", "status", "pod/demo")

    # A completion has no terminal for the login helper.
    config = directory / "config"
    config.write_text(config.read_text().replace("Always", "IfAvailable"))
    offers = {"sta": "status", "status -n shop qc/de": "qc/demo", "logs demo -n ''": "shop", "status --context=t": "team/mock"}
    for line, offer in offers.items():
        found = output(f"kubectl __complete quorate {line} 2> /dev/null").split()
        check(found == [offer, ":4"], f"`{line}` is completed by {found}")
    script = "source <(kubectl quorate completion bash); COMP_WORDS=(kubectl-quorate status --o); COMP_CWORD=2"
    call = '$(complete -p kubectl-quorate | grep -o "_kubectl[^ ]*") kubectl-quorate --o status; echo $COMPREPLY'
    check(run("bash", "-c", f"{script}; {call}") == "--output\n", "the script for Bash completes no flag")


class LaptopScenarios:
    def plugin_laptop(self) -> None:
        """The prompt of a login helper appears in every command. Names, formats, logs and completion work as in kubectl."""
        with tempfile.TemporaryDirectory() as name, api_server(directory := pathlib.Path(name)) as server:
            (directory / "kubectl_complete-quorate").symlink_to(shutil.which("kubectl-quorate") or "missing")
            check_logins(directory, server)
            check_habits(directory)
