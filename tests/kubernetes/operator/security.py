"""The scenarios of suite.py for TLS, users and upgrades from releases."""

import base64
import contextlib
import functools
import json
import tempfile
import time

import pki
from kube import (
    NAMESPACE,
    TOP,
    Failure,
    annotate,
    apply,
    check,
    claims,
    cluster,
    conditions,
    etcdctl_in,
    events,
    follow,
    get,
    kubectl,
    patch,
    pods,
    ready,
    reported,
    rolled,
    run,
    uids,
    until,
)

TLS = {"mode": "Operator"}
AUTH = {"enabled": True}
OPERATOR = "app.kubernetes.io/name=quorate-operator"
DENIED = "permission denied"


def manifest(kind, name, of, **spec):
    spec = {"clusterRef": {"name": of}} | spec
    return {"apiVersion": "quorate.io/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def declare(name, of, permissions):
    """Applies a QuorateUser whose Secret has the same name, and waits until it is ready."""
    listed = [{"prefix": prefix, "access": access} for prefix, access in permissions.items()]
    apply(manifest("QuorateUser", name, of, secretName=name, permissions=listed))
    kubectl("wait", "--for=condition=Ready", "--timeout=90s", f"qu/{name}")


def ctl(name, *arguments):
    return etcdctl_in(f"{name}-0", *arguments).strip()


def refused(words, command, *arguments):
    """Checks that a command fails with these words."""
    try:
        command(*arguments)
    except Failure as error:
        check(words in str(error), f"another error than {words!r}: {error}")
        return True
    raise Failure(f"not refused: {arguments}")


def security(name):
    return get("qc", name)["status"]["security"]


def processes(name):
    """Identifies the processes and PVCs of a cluster."""
    return [pod["status"]["containerStatuses"][0]["containerID"] for pod in pods(name).values()], claims(name)


def reloaded(name, what, holds, *more_pods):
    """Waits like `until`. A changed annotation makes the kubelet update a pod's Secrets now, not within a minute."""
    names = [*pods(name), *more_pods]

    # Each kubectl takes CPU time from the pods, so each value is written once.
    @functools.cache
    def nudge(period):
        kubectl("annotate", "--overwrite", "pod", *names, f"reload={period}")

    def nudged():
        nudge(int(time.time()) // 3)
        return holds()

    return until(240, what, nudged)


def kill_operator():
    kubectl("delete", "pods", "-l", OPERATOR, "--now", "--wait=false")


def helm(*arguments, **options):
    return run("helm", "--namespace", NAMESPACE, *arguments, **options)


def image_spec(image):
    repository, tag = image.rsplit(":", 1)
    return {"repository": repository, "tag": tag}


def released_chart(commit, image, folder):
    """Unpacks the charts of a release, and returns the arguments by which helm installs its operator."""
    run("git", "-C", str(TOP), "archive", "-o", f"{folder}/charts.tar", commit, "charts")
    run("tar", "-C", folder, "-xf", f"{folder}/charts.tar")
    repository, tag = image.rsplit(":", 1)
    values = f"--set=image.repository={repository},image.tag={tag},watchNamespace={NAMESPACE}"
    return ["quorate-operator", f"{folder}/charts/quorate-operator", "--create-namespace", "--wait", values]


def roll(name, spec):
    before = uids(name)
    patch(name, spec)
    ready(name, 400)
    rolled(name, before)


def changes_operator(name, install):
    """Checks that the operator which `install` starts restarts no member of a cluster."""
    before = processes(name)
    replaced = kubectl("get", "pods", "-l", OPERATOR, "-o", "name").split()
    install()
    kubectl("wait", "--for=delete", "--timeout=90s", *replaced)
    # Only the next operator can observe this generation.
    patch(name, {"service": {"annotations": {"seen": str(time.time())}}})
    ready(name)
    check(processes(name) == before, "a member restarted")


class SecurityScenarios:
    # --- Helpers ---------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def writes(self, name, secret=None, may_repeat=True, flags=()):
        """Writes until the block ends, by TLS if there is a Secret. Yields the name of the pod."""
        pod = f"load-{name}-{time.monotonic_ns()}"
        # With TLS, each writer reconnects every second. The handshakes of four unoptimized writers would saturate the pod.
        target = [f"https://{name}:2379", "--secret=/tls", "--writers=2"] if secret else [f"http://{name}:2379"]
        command = ["/usr/local/bin/load", *target, "--seconds=1200", "--pause-ms=100", f"--stop-key=load/{pod}", *flags]
        with self.running(pod, command, secret):
            yield pod
            ctl(name, "put", f"load/{pod}", "stop")
            *errors, last = self.result(pod, 120).splitlines()
        report = json.loads(last)
        print(f"    {report}")
        check(report["failed"] == report["lost"] == 0 < report["acknowledged"], f"the load failed: {errors[-3:]}")
        check(may_repeat or not report["repeated_calls"], f"requests failed: {errors[:3]}")

    @contextlib.contextmanager
    def running(self, pod, command, secret):
        self.pod(pod, command, secret=secret)
        try:
            kubectl("wait", "--for=condition=Ready", "--timeout=90s", f"pod/{pod}")
            yield
        finally:
            kubectl("delete", "pod", pod, "--ignore-not-found", "--wait=false")

    @contextlib.contextmanager
    def client(self, name, files):
        """Yields an etcdctl in another pod, with its own copy of these TLS files."""
        pod = f"client-{name}-{time.monotonic_ns()}"
        flags = {"ca.crt": "--cacert", "tls.crt": "--cert", "tls.key": "--key"}
        options = [f"{flag}=/tls/{key}" for key, flag in flags.items() if key in files]
        options.append("--endpoints=" + files.get("endpoint", f"https://{name}.{NAMESPACE}.svc:2379"))
        pki.write(pod, files)
        # The image has no `sleep`.
        with self.running(pod, ["/usr/local/bin/load", f"http://{name}:2379", "--pause-ms=1200000"], pod):
            yield functools.partial(etcdctl_in, pod, *options)
        kubectl("delete", "secret", pod)

    def save(self, name):
        """Takes a backup, and returns the `bootstrap` that restores it."""
        backup = f"{name}-{time.monotonic_ns()}"
        apply(manifest("QuorateBackup", backup, name, target=self.target(name)))
        kubectl("wait", "--for=condition=Complete", "--timeout=110s", f"qb/{backup}")
        return {"fromBackup": {"backupRef": {"name": backup}}}

    def check_tools(self, name, port="metrics"):
        """Checks probes, metrics, etcdctl in a member's pod, and backups."""
        ready(name)
        page = kubectl("get", "--raw", f"/api/v1/namespaces/{NAMESPACE}/services/{name}-peers:{port}/proxy/metrics")
        check("etcd_server_has_leader 1" in page, f"the port {port} serves no metrics")
        ctl(name, "endpoint", "health", "--cluster")
        self.save(name)

    # --- Scenarios -------------------------------------------------------------------------------------------------

    def users(self):
        """A QuorateUser reaches only its prefixes. Narrowing, deleting or recreating it ends the former access."""
        with self.cluster("teams", replicas=1, tls=TLS, auth=AUTH, networkPolicy={"enabled": True}):
            check(conditions("teams")["Secure"]["reason"] == "TlsAndAuth", "the cluster is ready without auth")
            check(get("netpol", "teams")["spec"]["ingress"][0]["ports"][0]["port"] == 2380, "the peer port is open")
            patch("teams", {"networkPolicy": {"enabled": False}})
            # The name differs from that in the example manifest, which `refuse` applies at the same time.
            declare("store", "teams", {"store/": "ReadWrite", "load/": "ReadWrite"})
            with self.client("teams", pki.read("store")) as store:
                with self.writes("teams", "store"):
                    store("put", "store/a", "1")
                    refused(DENIED, store, "get", "bank/a")
                    declare("store", "teams", {"store/": "Read", "load/": "ReadWrite"})
                    refused(DENIED, store, "put", "store/a", "2")
                    ctl("teams", "user", "grant-role", get("qu", "store")["status"]["username"], "root")
                    until(60, "the drift is corrected", lambda: refused(DENIED, store, "get", "bank/a"))
                check(store("get", "store/a").split() == ["store/a", "1"], "the user cannot read")
                kubectl("delete", "qu", "store")
                until(60, "the access ends", lambda: refused(DENIED, store, "get", "store/a"))
                declare("store", "teams", {"store/": "ReadWrite"})
                refused(DENIED, store, "get", "store/a")
            before = pki.read("store"), pki.read("teams-root")
            for of, secret, reason in [
                ("teams", "store", "SecretProblem"),
                ("teams", "teams-root", "SecretProblem"),
                ("missing", "other", "NoCluster"),
            ]:
                apply(manifest("QuorateUser", "root", of, secretName=secret))
                kubectl("wait", f"--for=jsonpath={{.status.conditions[0].reason}}={reason}", "--timeout=60s", "qu/root")
                kubectl("delete", "qu", "root")
            check((pki.read("store"), pki.read("teams-root")) == before, "a user changed a foreign Secret")
            refused("not found", get, "netpol", "teams")
            self.check_tools("teams")
            kubectl("delete", "qu", "store")

    def passwords(self):
        """The password of root follows its Secret. Backups keep users. No log or Event shows a password or a key."""
        passwords = ["first-s3cret", "second-s3cret"]
        pki.write("password", {"password": passwords[0]})
        spec = {"tls": TLS | {"clientAuth": "Optional"}, "auth": AUTH | {"rootSecretRef": {"name": "password"}}}
        with self.cluster("logins", replicas=1, config={"logLevel": "debug"}, **spec):
            with self.client("logins", {"ca.crt": pki.read("logins-client")["ca.crt"]}) as anonymous:
                until(30, "root logs in", lambda: anonymous("--user", f"root:{passwords[0]}", "put", "kept", "yes"))
                refused("user name is empty", anonymous, "get", "kept")
                pki.write("password", {"password": passwords[1]})
                until(90, "the new password works", lambda: anonymous("--user", f"root:{passwords[1]}", "get", "kept"))
                refused("authentication failed", anonymous, "--user", f"root:{passwords[0]}", "get", "kept")
            with self.client("logins", pki.read("logins-client")) as shared:
                refused(DENIED, shared, "get", "kept")
            ctl("logins", "user", "add", "alice", "--no-password")
            backup = self.save("logins")
            files = pki.read("logins-ca") | pki.read("logins-members") | pki.read("logins-root")
            keys = [text for key, text in files.items() if key.endswith(".key")]
            secrets = [*passwords, "PRIVATE KEY", *(base64.b64encode(key.encode()).decode() for key in keys)]
            shown = kubectl("logs", "logins-0") + kubectl("logs", "--tail=-1", "-l", OPERATOR)
            shown += str([events("logins"), get("qc", "logins")])
            check(not any(secret in shown for secret in secrets), "a password or a key is shown")
        with self.cluster("relogin", replicas=1, tls=TLS, auth=AUTH, bootstrap=backup):
            check(ctl("relogin", "user", "list").split() == ["alice", "root"], "a user is gone")

    def rotate(self, name="rotated", at_each_stage=None):
        """Both CAs are replaced without a restart or a failed request. Then old certificates are refused."""
        with self.cluster(name, tls=TLS | {"caOverlap": "12s"}):
            before, old, cas = processes(name), pki.read(f"{name}-client"), security(name)
            seen = []

            def has_ended():
                status = get("qc", name)["status"]
                stage = status["security"].get("rotation", "").split(";")[0]
                rotating = [one["status"] for one in status["conditions"] if one["type"] == "RotatingCA"]
                check(rotating == [str(bool(stage))], f"RotatingCA is {rotating} in the stage {stage!r}")
                if stage and stage not in seen:
                    seen.append(stage)
                    if at_each_stage:
                        at_each_stage(len(seen))
                return seen and not stage

            with self.writes(name, f"{name}-client", may_repeat=False) as pod:
                annotate(name, "rotate-ca", f"{cas['peerCA']},{cas['clientCA']}")
                reloaded(name, "the rotation ends", has_ended, pod)
            check(security(name)["peerCA"] != cas["peerCA"], "the peer CA stayed")
            check(pki.read(f"{name}-members")["peer-ca.crt"] == pki.read(f"{name}-ca")["peer.crt"], "an old CA stayed")
            with self.client(name, old | {"ca.crt": pki.read(f"{name}-client")["ca.crt"]}) as former:
                refused("does not trust", former, "get", "key")
            self.check_tools(name)
            check(processes(name) == before, "a member restarted")

    def interrupt_rotation(self):
        """A rotation survives an operator that is killed at each stage, and the loss of the CA keys."""

        def interrupt(stages):
            kill_operator()
            if stages == 2:
                kubectl("delete", "secret", "shaken-ca")

        self.rotate("shaken", interrupt)

    def switch(self):
        """TLS and auth go on and off under writes, while the operator is killed at each stage."""
        name = "switched"

        def change(spec):
            patch(name, spec)
            seen = []

            def is_done():
                labels = [pod["metadata"]["labels"]["quorate.io/template"] for pod in pods(name).values()]
                operation = get("qc", name)["status"].get("operation", {})
                stage = (len(set(labels + seen)), "peer URL" in operation.get("what", ""))
                seen.extend(labels)
                if stages and stage not in stages:
                    kill_operator()
                stages.add(stage)
                return ready(name, 0)

            stages = set()
            until(500, f"the cluster has {spec}", is_done)

        def saves_from(scheme):
            check(f"--endpoints={scheme}://" in json.dumps(get("cronjob", name)), f"the CronJob does not use {scheme}")

        with self.cluster(name, tls={"peers": "Disabled"}):
            before, template = claims(name), get("sts", name)["spec"]["template"]
            apply(manifest("QuorateBackupSchedule", name, name, schedule="0 3 1 1 *", target=self.target(name)))
            with self.writes(name):
                change({"tls": TLS | {"peers": None, "allowPlaintext": True}})
                self.check_tools(name)
            declare("mover", name, {"load/": "ReadWrite"})
            with self.writes(name, "mover"):
                change({"tls": {"allowPlaintext": False}, "auth": AUTH})
                saves_from("https")
                kubectl("wait", "--for=condition=Enforced", "qu/mover")
                refused("only TLS", ctl, name, "--endpoints=http://127.0.0.1:2379", "get", "key")
                self.check_tools(name)
                change({"tls": {"allowPlaintext": True}, "auth": {"enabled": False}})
            with self.writes(name):
                change({"tls": {"mode": "Disabled", "peers": "Disabled"}})
                saves_from("http")
                self.check_tools(name, "client")
            check((claims(name), get("sts", name)["spec"]["template"]) == (before, template), "the cluster changed")
            kubectl("delete", "qu/mover", f"qbs/{name}")

    def expire(self):
        """A hibernated cluster wakes after its certificates and CAs have expired."""
        ca = pki.issue("expired CA", days=0)
        leaf = pki.issue("root", ca, "serverAuth,clientAuth", [f"DNS:expired.{NAMESPACE}.svc"], days=0)
        trust = json.dumps({"current": ca["ca.crt"], "former": "", "stage": "Stable"})
        with self.cluster("expired", tls=TLS, auth=AUTH):
            ctl("expired", "put", "kept", "yes")
            before = claims("expired")
            patch("expired", {"hibernated": True})
            until(90, "no pod is left", lambda: not pods("expired"))
            replicas = get("deployment", "quorate-operator")["spec"]["replicas"]
            kubectl("scale", "deployment/quorate-operator", "--replicas=0")
            try:
                until(90, "the operator is gone", lambda: not get("pods", "", "-l", OPERATOR)["items"])
                for secret, own in {"ca": ca, "members": leaf, "root": leaf, "client": leaf}.items():
                    ends = {".crt": own["tls.crt"], ".key": own["tls.key"], ".json": trust, "ca.crt": ca["ca.crt"]}
                    keys = pki.read(f"expired-{secret}")
                    pki.write(f"expired-{secret}", {key: ends[end] for key in keys for end in ends if key.endswith(end)})
                patch("expired", {"hibernated": False})
            finally:
                kubectl("scale", "deployment/quorate-operator", f"--replicas={replicas}")
            ready("expired", 150)
            check(ctl("expired", "get", "kept").split() == ["kept", "yes"], "the key is gone")
            check(claims("expired") == before, "a PVC was replaced")

    def locked_out(self):
        """An operator that is denied, or has lost all Secrets, reports that and removes nothing."""
        # An unrelated Secret of this name only switches the default peer TLS off.
        pki.write("denied-ca", {"other": "data"})
        with self.cluster("denied", replicas=1):
            check(conditions("denied")["Secure"]["reason"] == "Plaintext", "the status hides the plaintext")
            ctl("denied", "user", "add", "root:by-hand")
            ctl("denied", "auth", "enable")
            reported("denied", "AccessDenied")
            ctl("denied", "--user", "root:by-hand", "auth", "disable")
            ready("denied")
        with self.cluster("locked", tls=TLS, auth=AUTH, repair={"after": "1s"}):
            before = processes("locked")
            # Emptying both Secrets in one instant is impossible, so the first is hidden from the operator meanwhile.
            kubectl("patch", "secret", "locked-ca", "--type=merge", "-p", '{"metadata":{"ownerReferences":null}}')
            check("locked-ca" in reported("locked", "CertificateProblem"), "the status lacks the Secret")
            kubectl("delete", "secret", "locked-root", "locked-members")
            reported("locked", "HandshakeFailed")
            kubectl("delete", "secret", "locked-ca")
            reloaded("locked", "the members have new CAs", lambda: ready("locked", 0))
            check(processes("locked") == before, "a member restarted or was replaced")

    def adopt_secured(self):
        """A new cluster adopts PVCs with TLS and auth, although the CAs were deleted. It still repairs a member."""
        with self.cluster("heir", tls=TLS, auth=AUTH, storage={"size": "100Mi"}):
            ctl("heir", "put", "kept", "yes")
        until(90, "the pods are gone", lambda: not pods("heir"))
        apply(cluster("heir", tls=TLS, auth=AUTH))
        follow(reported("heir", "DisksOfAnotherCluster"))
        with self.cluster("heir", tls=TLS, auth=AUTH):
            self.replace_first("heir")
            check(ctl("heir", "get", "kept").split() == ["kept", "yes"], "the key is gone")

    def replace_first(self, name):
        old = ready(name)["members"][0]["id"]
        kubectl("delete", f"pvc/data-{name}-0", f"pod/{name}-0", "--wait=false")
        until(180, "the member is replaced", lambda: ready(name, 0)["members"][0]["id"] != old)

    def own_secrets(self):
        """Supplied certificates work and reload. A wrong one is reported, and never reaches the members."""
        issuer, clients = pki.issue("intermediate", pki.issue("company")), pki.issue("clients")
        names, peers = [f"DNS:own.{NAMESPACE}.svc", "DNS:own", "IP:127.0.0.1"], f"own-peers.{NAMESPACE}.svc"
        pki.write("own-tls", pki.issue("own", issuer, "serverAuth", names, days=10))
        pki.write("own-peer", pki.issue("own", issuer, "serverAuth,clientAuth", [f"DNS:{peers}", f"DNS:*.{peers}"]))
        pki.write("own-clients", {"ca.crt": clients["ca.crt"]})
        secrets = {"server": "own-tls", "peer": "own-peer", "clientCA": "own-clients"}
        with self.cluster("own", tls={"mode": "Secrets", "secrets": secrets}), self.writes("own", "own-client"):
            before, expiry = processes("own"), security("own")["notAfter"]
            with self.client("own", pki.issue("app", clients, "clientAuth") | {"ca.crt": issuer["ca.crt"]}) as app:
                app("put", "key", "value")
            with self.client("own", pki.issue("root", issuer, "clientAuth")) as tenant:
                refused("does not trust", tenant, "get", "key")
            good = pki.read("own-members")
            pki.write("own-tls", {"tls.key": clients["tls.key"]})
            check("does not match" in reported("own", "CertificateProblem"), "the status lacks the cause")
            check(pki.read("own-members") == good, "the members got a wrong key")
            pki.write("own-tls", pki.issue("own", issuer, "serverAuth", names))
            reloaded("own", "the members use the new certificate", lambda: security("own")["notAfter"] > expiry)
            self.save("own")
            check(processes("own") == before, "a member restarted")

    def last_release(self):
        """This operator takes over the last release's cluster with TLS and users, upgrades it, and takes it back."""
        commit = (TOP / "tests/data/releases/list.txt").read_text().split()[-1]
        with tempfile.TemporaryDirectory() as old, contextlib.ExitStack() as undo:
            chart = released_chart(commit, self.last_image, old)
            helm("upgrade", "--install", *chart)
            undo.enter_context(self.cluster("last", tls=TLS, auth=AUTH))
            declare("stayer", "last", {"load/": "ReadWrite"})
            undo.callback(kubectl, "delete", "qu/stayer")
            undo.enter_context(self.writes("last", "stayer"))
            before = claims("last")
            changes_operator("last", self.install)
            for image in (self.image, self.last_image):
                roll("last", {"image": image_spec(image)})
                kubectl("wait", "--for=condition=Enforced", "qu/stayer")
            changes_operator("last", lambda: helm("upgrade", *chart))
            check(claims("last") == before, "a PVC was replaced")
