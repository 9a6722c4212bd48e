"""The scenarios of suite.py for `kubectl quorate`."""

import contextlib
import http.client
import json
import os
import pathlib
import re
import shlex
import signal
import subprocess
import tarfile
import tempfile
import urllib.parse

import pki
from continuous import keys, now
from kube import (
    CONTEXT,
    NAMESPACE,
    Failure,
    apply,
    check,
    claims,
    cluster,
    get,
    kubectl,
    patch,
    reported,
    run,
    uids,
    until,
)
from security import AUTH, DENIED, TLS, ctl, declare, manifest, refused

NEVER = "0 0 29 2 *"


def command(*arguments):
    return ["kubectl", "quorate", "--context", os.environ[CONTEXT], f"-n{NAMESPACE}", *arguments]


def quorate(*arguments, text=""):
    return run(*command(*arguments), text=text, timeout=600)


def show(text):
    print("    " + text.strip().replace("\n", "\n    "))
    return text


def interrupt(words, *arguments):
    """Kills a command once its progress has these words."""
    with subprocess.Popen(command(*arguments), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        lines = []
        for line in process.stdout or ():
            lines.append(line)
            if words in line:
                process.kill()
                return
    raise Failure(f"{arguments} never printed {words!r}: {''.join(lines)}")


def printed(output, words):
    """Returns the printed kubectl command that has these words."""
    return next(shlex.split(found) for found in re.findall("kubectl .*", output) if words in found)


def cluster_id(name):
    return get("qc", name)["status"]["clusterID"]


def read_report(name):
    with tempfile.TemporaryDirectory() as directory:
        path = f"{directory}/report.tar.gz"
        quorate("report", name, "-o", path)
        refused("cannot write", quorate, "report", name, "-o", path)
        run("tar", "-xzf", path, "-C", directory)
        with tarfile.open(path) as archive:
            return {file.split("/", 1)[1]: pathlib.Path(directory, file).read_text() for file in archive.getnames()}


@contextlib.contextmanager
def console(*arguments, **variables):
    """Yields the process of `kubectl quorate console` and its URL. Checks that nothing of it outlives the process."""
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True, "env": os.environ | variables}
    with subprocess.Popen(command("console", *arguments), start_new_session=True, **options) as process:
        try:
            url = urllib.parse.urlsplit(process.stdout.readline().strip())
            if not url.port:
                raise Failure(f"the console has not started: {process.stderr.read()}")
            check(len(console_processes(url)) == 5, f"the console has the processes {console_processes(url)}")
            yield process, url
            process.wait(timeout=60)
        finally:
            process.kill()
    # The console in the pod must not need its own time limit of a minute.
    until(10, "no process of the console is left", lambda: not console_processes(url))


def console_processes(url):
    """Returns the arguments of the two calls of kubectl, their supervisors and the console, by process ID."""
    found = {}
    for process in pathlib.Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            words = (process / "cmdline").read_text(errors="replace").split("\0")
            check(url.path.strip("/") not in " ".join(words), f"the token is an argument of {words[0]}")
            if f"--listen={url.netloc}" in words or {"port-forward", str(url.port)} <= set(words):
                found[int(process.name)] = words
    return found


def page(url, route="", **headers):
    """Returns the status and the text of a page of the console."""
    with contextlib.closing(http.client.HTTPConnection(url.netloc, timeout=30)) as connection:
        try:
            connection.request("GET", url.path + route, headers=headers)
            reply = connection.getresponse()
            return reply.status, reply.read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise Failure(f"the console does not respond: {error!r}") from error


def wait_healthy(url):
    until(30, "the console shows a healthy cluster", lambda: "Healthy" in page(url, "health")[1])


class PluginScenarios:
    @contextlib.contextmanager
    def saved_cluster(self, name, **spec):
        """Makes a cluster with TLS, auth, a user and continuous backups."""
        with self.cluster(name, tls=TLS, auth=AUTH, **spec):
            refused("has no QuorateBackupSchedule", quorate, "backup", name)
            apply(manifest("QuorateBackupSchedule", name, name, schedule=NEVER, continuous={}, target=self.target(name)))
            declare(f"{name}-app", name, {"hidden-prefix/": "ReadWrite"})
            try:
                yield
            finally:
                kubectl("delete", f"qbs/{name}", f"qu/{name}-app")

    def plugin(self):
        """status, ctl, backup, restart and report work with TLS and users, and with the caller's rights."""
        name = "daily"
        env = [{"name": "TOKEN", "value": "hidden-variable"}, {"name": "QUORATE_AUDIT_WRITES", "value": "true"}]
        with self.saved_cluster(name, podTemplate={"env": env}):
            quorate("ctl", name, "--", "put", "hidden-prefix/$(a) b", text="hidden-value")
            check("hidden-value" in quorate("ctl", name, "--", "get", "hidden-prefix/$(a) b"), "ctl lost its input")
            refused("not found", quorate, "ctl", name, "--", "lease", "revoke", "1")
            for task in ("status", "restart", "backup", "report"):
                refused("Forbidden", quorate, task, name, "--as", "stranger")

            apply(manifest("QuorateQuota", "daily-limit", name, prefix="hidden-prefix/", limits={"keys": 1}))
            kubectl("wait", "--for=condition=Enforced", "--timeout=110s", "qq/daily-limit")
            refused("prefix quota exceeded", quorate, "ctl", name, "--", "put", "hidden-prefix/more", "v")

            show(quorate("backup", name, "--backup-name", "daily-now"))
            screen = show(quorate("status", name))
            for words in ("daily-2 ", "Leader", "daily-app", "daily-now", "expires at", "auth is on", "daily-limit on", "100% used"):
                check(words in " ".join(screen.split()), f"the status lacks {words}")

            check("hidden-prefix" in kubectl("logs", "-l", f"quorate.io/cluster={name}", "--tail=-1"), "no log has a key")
            files = read_report(name)
            show(" ".join(files) + "\n" + files.get("missing.txt", ""))
            for file, text in files.items():
                check("hidden-" not in text and "PRIVATE KEY" not in text, f"{file} reveals {re.findall('.*hidden-.*', text)}")
            check("etcd_server_has_leader 1" in files["metrics/daily-1.txt"], "the report lacks metrics")
            check("daily-0" in files["events.yaml"] and files["logs/daily-2.log"], "the report lacks Events or logs")
            check("daily-limit" in files["quoratequotas.yaml"], "the report lacks the quota")

            before = uids(name)
            quorate("restart", name)
            check(not set(before.values()) & set(uids(name).values()), "an old pod is left")
            ctl(name, "endpoint", "health", "--cluster")

            target = {"s3": {"bucket": "b", "endpoint": "http://127.0.0.1:1", "credentialsSecretRef": {"name": "absent"}}}
            apply(manifest("QuorateBackupSchedule", "daily-broken", name, schedule=NEVER, target=target))
            refused("--schedule", quorate, "backup", name)
            refused('"absent" not found', quorate, "backup", name, "--schedule=daily-broken", "--backup-name=daily-failed")
            kubectl("delete", "qbs/daily-broken", "qb/daily-failed", "qb/daily-now", "qq/daily-limit")
            patch(name, {"paused": True})
            refused("is paused", quorate, "restart", name)

    def plugin_console(self):
        """The console works with TLS and users, keeps its token private, and leaves no process behind."""
        name = "shown"
        with self.cluster(name, tls=TLS, auth=AUTH), tempfile.TemporaryDirectory() as directory:
            refused("Forbidden", quorate, "console", name, "--as", "stranger")
            opener = pathlib.Path(directory, "xdg-open")
            opener.write_text('#!/bin/sh\ncp -p "$1" "$0.new" && mv "$0.new" "$0.html"\n')
            opener.chmod(0o755)
            opened = opener.with_suffix(".html")
            desktop = {"DISPLAY": ":9", "PATH": f"{directory}:{os.environ['PATH']}", "TMPDIR": directory}

            with console(name, "--no-open", **desktop) as (process, url):
                wait_healthy(url)
                check(page(url._replace(path="/wrong/"))[0] == 403, "the console needs no token")
                check(page(url, Host=f"example.com:{url.port}")[0] == 403, "the console takes any host")
                refused("choose another --port", quorate, "console", name, f"--port={url.port}")
                processes = console_processes(url).items()
                os.kill(next(pid for pid, words in processes if words[0] == "kubectl" and "port-forward" in words), signal.SIGKILL)
                check(process.wait(timeout=30) == 1, "the token has outlived the forward")
                check(not opened.exists(), "--no-open has opened a browser")

            with console(name, "--no-open") as (process, url):
                process.kill()

            with console(name, "--no-open") as (process, url):
                os.killpg(process.pid, signal.SIGINT)

            # After a lost connection, the input stays open and silent.
            silent = ["exec", "--stdin", f"{name}-0", "--", "quorate", "console", "--exit-without-input=1s"]
            place = ["--context", os.environ[CONTEXT], f"-n{NAMESPACE}"]
            with subprocess.Popen(["kubectl", *place, *silent], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
                check(process.wait(timeout=60) == 0, "a console without heartbeats has failed")

            with console(name, **desktop) as (process, url):
                until(10, "the browser gets a page", opened.exists)
                check(url.geturl() in opened.read_text() and opened.stat().st_mode & 0o077 == 0, "the page is wrong or public")
                pod = re.search(rf"{name}-\d", process.stderr.readline())[0]
                check(pod != get("qc", name)["status"]["leader"], "the console runs in the leader's pod")
                kubectl("delete", "pod", pod, "--wait=false")
                check(process.wait(timeout=90) == 1, "the plugin hides the end of its console")
                show(process.stderr.read())
            check(not list(pathlib.Path(directory).glob("quorate-console-*")), "the page for the browser is left")

    def plugin_restore(self):
        """An application finds the restored keys with its old certificate. The way back has every write. No quorum is needed."""
        name = "undo"
        with self.saved_cluster(name), self.client(name, pki.read(f"{name}-app")) as application:

            def archived():
                revision = keys(name)[1]
                newest = lambda: get("qbs", name).get("status", {}).get("continuous", {}).get("toRevision", 0)
                until(120, f"revision {revision} is archived", lambda: newest() >= revision)

            def color():
                return application("get", "hidden-prefix/color", "--print-value-only").strip()

            application("put", "hidden-prefix/color", "red")
            quorate("backup", name, "--backup-name=undo-red")
            application("put", "hidden-prefix/color", "green")
            archived()
            moment = now().isoformat()
            first, members = cluster_id(name), uids(name)
            refused("not confirmed", quorate, "restore", name, "--backup=undo-red")
            refused("keeps its data", quorate, "restore", name, "--to-time=2020-01-01T00:00:00Z", "--yes")
            check(uids(name) == members, "a failed restore has stopped members")
            application("put", "hidden-prefix/color", "blue")
            revision = keys(name)[1]

            interrupt("Restoring:", "restore", name, "--to-time", moment, "--yes")
            output = show(quorate("restore", name, "--to-time", moment))
            check(color() == "green" and keys(name)[1] > revision, f"the cluster has {keys(name)}")
            check(get("qc", name)["status"]["formerClusters"] == [first], "the repeated command restored again")
            refused(DENIED, application, "get", "other")

            revision = keys(name)[1]
            run(*printed(output, "--former-cluster"), text="yes\n", timeout=600)
            check(color() == "blue" and keys(name)[1] > revision, f"the way back has {keys(name)}")

            revision = keys(name)[1]
            lost = [f"pvc/{claim}" for claim in claims(name) if claim.startswith("restored2-") and claim[-1] != "0"]
            check(len(lost) == 2, f"the PVCs are {claims(name)}")
            kubectl("delete", *lost, "pod/undo-1", "pod/undo-2", "--wait=false")
            reported(name, "QuorumLost")
            quorate("restore", name, "--backup=undo-red", "--yes")
            check(color() == "red" and keys(name)[1] > revision, f"the backup has {keys(name)}")
            run(*printed(output, "delete pvc"))
            archived()
            kubectl("delete", "qb/undo-red")
        kubectl("delete", "pvc", "-l", "quorate.io/former-cluster", "--wait=false")

    def plugin_loss(self):
        """Without any object, the target gives back the newest state. A new schedule finds a second of the former archive."""
        name = "gone"
        schedule = manifest("QuorateBackupSchedule", name, name, schedule=NEVER, continuous={}, target=self.target(name))

        def put(color):
            ctl(name, "put", "color", color)
            revision = keys(name)[1]
            newest = lambda: (get("qbs", name).get("status", {}).get("continuous") or {}).get("toRevision") or 0
            until(180, f"revision {revision} is archived", lambda: newest() >= revision)
            return keys(name)

        with self.cluster(name, 1, tls=TLS, auth=AUTH):
            apply(schedule)
            early, moment = put("red"), now().isoformat()
            last = put("green")
            manifests = kubectl("get", f"qc/{name}", f"qbs/{name}", "-o", "yaml")
            kubectl("delete", "qbs", name)
        until(120, "the PVCs are gone", lambda: not kubectl("get", "pvc", "-l", f"quorate.io/cluster={name}", "-o", "name"))

        refused("--target", quorate, "restore", name, "--newest", "--yes")
        unreadable = ["--target=s3://b", "--endpoint=http://127.0.0.1:1", "--credentials-secret=absent"]
        refused('"absent" not found', quorate, "backups", *unreadable)
        check("NEWEST" in show(quorate("backups", name, "-f", "-", text=manifests)), "the listing names no newest state")
        quorate("restore", name, "--newest", "-f", "-", "--yes", text=manifests)
        check(keys(name)[0] == last[0] and keys(name)[1] > last[1], f"the new cluster has {keys(name)}")

        apply(schedule)
        quorate("restore", name, "--to-time", moment, "--yes")
        check(keys(name)[0] == early[0], f"the earlier second has {keys(name)}")
        kubectl("delete", f"qbs/{name}", f"qc/{name}")
        kubectl("delete", "pvc", "-l", f"quorate.io/cluster={name}", "--wait=false")

        interrupt("cannot start", "backups", *unreadable)
        until(60, "no object of a listing is left", lambda: "quorate-list" not in kubectl("get", "jobs,qc"))

    @contextlib.contextmanager
    def etcd(self, name):
        """Runs a real etcd with mutual TLS, users, a lease and a compaction. Yields its etcdctl."""
        ca = pki.issue("etcd-ca")
        pki.write(name, pki.issue(name, ca, "serverAuth,clientAuth", [f"DNS:{name}", "IP:127.0.0.1"]))
        pki.write(f"{name}-root", {"etcd-root-password": "p $(a):b", "wrong": "wrong"})
        flags = [
            "--data-dir=/tmp/etcd", "--listen-client-urls=https://0.0.0.0:2379", f"--advertise-client-urls=https://{name}:2379",
            "--cert-file=/tls/tls.crt", "--key-file=/tls/tls.key", "--trusted-ca-file=/tls/ca.crt", "--client-cert-auth",
        ]

        def etcdctl(*arguments):
            files = ["--cacert=/tls/ca.crt", "--cert=/tls/tls.crt", "--key=/tls/tls.key"]
            return kubectl("exec", name, "--", "etcdctl", *files, "--user=root", "--password=p $(a):b", *arguments)

        with self.running(name, ["/usr/local/bin/etcd", *flags], name):
            kubectl("label", "pod", name, f"app={name}")
            kubectl("expose", "pod", name, "--port=2379")
            lease = until(30, "etcd answers", lambda: etcdctl("lease", "grant", "3600").split()[1])
            for line in [
                "put a 1", "put a 2", "compaction 3", "put b 1", "del b", f"put leased 1 --lease={lease}", "role add reader",
                "role grant-permission reader read a", "user add alice:s3cret", "user grant-role alice reader",
            ]:
                etcdctl(*line.split())
            etcdctl("user", "add", "root", "--new-user-password=p $(a):b")
            etcdctl("auth", "enable")
            try:
                yield etcdctl
            finally:
                kubectl("delete", f"service/{name}", f"secret/{name}", f"secret/{name}-root")

    def plugin_import(self):
        """A real etcd is imported with revisions, leases and users. Later writes to it make the import fail."""
        name = "moved"
        with self.etcd("old") as source, tempfile.NamedTemporaryFile("w") as file:
            chosen = cluster(name) | {"metadata": {"namespace": NAMESPACE}}
            # The source decides about TLS.
            del chosen["spec"]["tls"]
            json.dump(chosen, file)
            file.flush()
            flags = ["--from=https://old:2379", "--tls-secret=old", "--password-secret=old-root"]
            arguments = ["import", name, "-f", file.name, *flags]
            state = lambda: [source(*line.split()) for line in ("endpoint hashkv", "auth status", "lease list")]
            before = state()
            refused("choose another name", quorate, "import", "old", *flags)
            refused("authentication failed", quorate, *arguments, "--password-key=wrong")
            check(name not in kubectl("get", "qc,pvc"), "a failed import has left objects")

            interrupt("saving a snapshot", *arguments)
            interrupt("adding to the spec", *arguments)
            show(quorate(*arguments))
            with self.client(name, {"ca.crt": pki.read(f"{name}-client")["ca.crt"]}) as client:
                check(client("--user=alice:s3cret", "get", "a").split() == ["a", "2"], "alice cannot read")
                refused(DENIED, client, "--user=alice:s3cret", "put", "a", "3")
                root = lambda *arguments: client("--user=root", "--password=p $(a):b", *arguments)
                check(root("get", "b", "--rev=4").split() == ["b", "1"], "the history is lost")
                check(root("lease", "list") == before[2], "the lease is lost")
                check(keys(name)[1] == 6 and state() == before, "a revision has changed")
                root("put", "new", "kept")

            volumes = claims(name)
            check("already imported" in quorate(*arguments), "the import ran again")
            source("put", "late", "1")
            refused("THE SOURCE HAS CHANGED", quorate, *arguments)
            check(claims(name) == volumes and "kept" in ctl(name, "get", "new"), "a repeated import has destroyed data")
            kubectl("annotate", "qc", name, "quorate.io/import-")
            refused("choose another name", quorate, *arguments)
            kubectl("delete", f"qc/{name}", f"secret/{name}-root-password")
