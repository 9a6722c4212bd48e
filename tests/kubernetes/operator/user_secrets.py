"""The scenarios of suite.py for the Secret of a QuorateUser: who gets one, and how it reaches another namespace."""

import contextlib
import json
import tempfile
import time
from collections.abc import Iterator
from typing import Any

import pki
from kube import (
    NAMESPACE,
    TOP,
    Failure,
    annotate,
    apply,
    check,
    conditions,
    follow,
    get,
    inside,
    kubectl,
    patch,
    ready,
    until,
)
from security import (
    AUTH,
    DENIED,
    TLS,
    changes_operator,
    helm,
    manifest,
    refused,
    released_chart,
    reloaded,
    security,
)
from successors import has_metric

Json = dict[str, Any]

READ_ONLY = [{"prefix": "config/", "access": "Read"}]
FULL = [{"prefix": "", "access": "ReadWrite"}]
UNENFORCED = "quorate_cluster_unenforced_users"
CONSENT = "quorate.io/secret-for"
FILES = ("ca.crt", "tls.crt", "tls.key")
PASSWORD = "exp0rted-s3cret"


def declare(name: str, of: str, permissions: list[Json], **spec: Any) -> None:
    apply(manifest("QuorateUser", name, of, secretName=name, permissions=permissions, **spec))


def reports(name: str, status: str, reason: str, words: str = "") -> str:
    """Waits for this condition Ready of the newest spec, and returns its message.

    The operator polls a Secret only once a minute. A changed annotation of the user makes it read the Secret now.
    """

    def message() -> str:
        kubectl("annotate", "qu", name, "--overwrite", f"nudge={int(time.time()) // 5}")
        user = get("qu", name)
        found = user["status"]["conditions"][0]
        expected = (user["metadata"]["generation"], status, reason)
        if (found.get("observedGeneration"), found["status"], found["reason"]) != expected or words not in found["message"]:
            raise Failure(f"it reports {found}")
        return str(found["message"])

    return str(until(30, f"{name} reports {reason} with {words!r}", message))


def exists(secret: str) -> bool:
    return bool(kubectl("get", "secret", secret, "--ignore-not-found"))


@contextlib.contextmanager
def namespace(suffix: str) -> Iterator[str]:
    name = f"{NAMESPACE}-{suffix}"
    kubectl("create", "namespace", name)
    try:
        yield name
    finally:
        kubectl("delete", "namespace", name, "--wait=false")


def offer(site: str, name: str, consent: str, **fields: Any) -> None:
    """Creates the Secret of the application's side."""
    with inside(site):
        apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "annotations": {CONSENT: consent}}} | fields)


def admit_operator(site: str, *secrets: str) -> None:
    """Gives an operator with `watchNamespace` the rights that the manual names."""
    with inside(site):
        names = [f"--resource-name={secret}" for secret in secrets]
        kubectl("create", "role", "quorate-export", "--verb=get,patch", "--resource=secrets", *names)
        account = f"--serviceaccount={NAMESPACE}:quorate-operator"
        kubectl("create", "rolebinding", "quorate-export", "--role=quorate-export", account)


def stored(site: str, name: str) -> Json:
    with inside(site):
        return dict(get("secret", name))


def exported(site: str, name: str, of: str) -> dict[str, str]:
    """Waits until the other namespace has the files of a user's Secret, with the full host name."""

    def files() -> dict[str, str]:
        check(stored(site, name).get("data"), "the Secret is empty")
        own = pki.read(name)
        with inside(site):
            found = dict(pki.read(name))
        differing = [key for key in FILES if found.get(key) != own[key]]
        check(not differing, f"{differing} differ")
        endpoints = own["endpoint"], found["endpoint"]
        check(endpoints == (f"https://{of}:2379", f"https://{of}.{NAMESPACE}.svc:2379"), f"the endpoints are {endpoints}")
        return found

    return dict(until(30, f"{site} has the files of {name}", files))


def label_of(secret: str, key: str) -> str | None:
    value: str | None = get("secret", secret)["metadata"]["labels"].get(key)
    return value


class UserSecretScenarios:
    def unenforced_users(self: Any) -> None:
        """Without auth, a limited user gets no first certificate. One that has a certificate keeps it, and is reported."""
        name, reader, narrowed = "lenient", "lenient-reader", "lenient-narrowed"
        with self.cluster(name, 1, tls=TLS), contextlib.ExitStack() as undo:
            undo.callback(kubectl, "delete", "qu", reader, narrowed, "--ignore-not-found")
            declare(reader, name, READ_ONLY)
            declare(narrowed, name, FULL)
            reports(reader, "False", "AuthDisabled", "set auth.enabled")
            reports(narrowed, "True", "AuthDisabled")
            check(not exists(reader) and has_metric(UNENFORCED, name, 0), "the reader has a certificate")

            # This user is in the state in which release 0.8 leaves a limited one.
            declare(narrowed, name, READ_ONLY)
            reports(narrowed, "True", "AuthDisabled", "not limited")
            declare(narrowed, name, READ_ONLY, login={"username": "app", "passwordSecretRef": {"name": "absent"}})
            reports(narrowed, "False", "PasswordProblem", "not limited")
            declare(narrowed, name, READ_ONLY)
            until(10, "the metric counts the user", lambda: has_metric(UNENFORCED, name, 1))
            kubectl("delete", "secret", narrowed)
            until(30, "the deleted Secret returns", lambda: reports(narrowed, "True", "AuthDisabled") and exists(narrowed))
            former = pki.read(narrowed)
            kubectl("delete", "qu", narrowed, "--cascade=orphan")
            declare(narrowed, name, READ_ONLY)
            reports(narrowed, "True", "AuthDisabled", "not limited")
            check(pki.read(narrowed)["tls.crt"] != former["tls.crt"], "the restored user got no new certificate")
            check(not exists(reader), "the reader has a certificate")

            patch(name, {"auth": AUTH})
            for user in (reader, narrowed):
                reports(user, "True", "PermissionsApplied")
            until(10, "the metric counts no user", lambda: has_metric(UNENFORCED, name, 0))
            with self.client(name, pki.read(reader)) as application:
                application("get", "config/a")
                refused(DENIED, application, "put", "config/a", "1")

    def staged_user(self: Any) -> None:
        """A cluster that also accepts plaintext gives a limited user its certificate. A closed one does not, after a move."""
        user = "stager"
        with (
            self.cluster("staging", 1, tls=TLS | {"allowPlaintext": True}),
            self.cluster("staging-closed", 1, tls=TLS),
            contextlib.ExitStack() as undo,
        ):
            undo.callback(kubectl, "delete", "qu", user)
            declare(user, "staging", READ_ONLY)
            reports(user, "True", "AuthDisabled", "not limited")
            former = pki.read(user)
            declare(user, "staging-closed", READ_ONLY)
            reports(user, "False", "AuthDisabled", "gets no certificate")
            check(pki.read(user) == former, "the moved user got a certificate with full access")

    def export_consent(self: Any) -> None:
        """A Secret in another namespace is written only while both sides consent. It serves a certificate and a password."""
        name, user = "exporter", "tenant"
        spec = {"tls": TLS | {"clientAuth": "Optional"}, "auth": AUTH, "commonMetadata": {"labels": {"team": "all"}}}
        with namespace(user) as site, self.cluster(name, 1, **spec), contextlib.ExitStack() as undo:
            undo.callback(kubectl, "delete", "--ignore-not-found", f"qu/{user}", f"secret/{user}-password")
            pki.write(f"{user}-password", {"password": PASSWORD})
            kubectl("annotate", "secret", f"{user}-password", f"quorate.io/password-for={user}")
            login = {"username": user, "passwordSecretRef": {"name": f"{user}-password"}}
            settings = {"exportToNamespace": site, "login": login, "secretMetadata": {"labels": {"team": "own"}}}
            declare(user, name, [], **settings)

            # The suite's operator has a `watchNamespace`.
            reports(user, "False", "ExportProblem", "needs a Role")
            admit_operator(site, user)
            missing = reports(user, "False", "ExportProblem", "does not exist")
            with inside(site):
                check(not exists(user), "the operator created the Secret")
            offer(site, user, f"{site}/{user}", stringData={"own": "kept"})
            before = stored(site, user)
            # The status of the next generation is from a reconcile that has seen the Secret.
            declare(user, name, READ_ONLY, **settings)
            check(reports(user, "False", "ExportProblem") == missing, "the status reveals the Secret")
            check(stored(site, user) == before, "the Secret of a user in another namespace was written")

            # Only the poller tells the operator of the consent.
            follow(missing.replace("annotate secret", "annotate --overwrite secret"))
            metadata = stored(site, user)["metadata"]
            files = exported(site, user, name)
            reports(user, "True", "PermissionsApplied")
            after = stored(site, user)["metadata"] | {"resourceVersion": metadata["resourceVersion"]}
            check(after == metadata and set(files) == {*FILES, "endpoint", "own"}, f"the Secret has {after} and {set(files)}")
            with inside(site), self.client(name, files) as by_certificate:
                by_certificate("get", "config/a")
                refused(DENIED, by_certificate, "put", "config/a", "1")
                with self.client(name, {key: files[key] for key in ("ca.crt", "endpoint")}) as anonymous:
                    anonymous(f"--user={user}:{PASSWORD}", "get", "config/a")
                with inside(NAMESPACE):
                    check_secret_metadata(user, name)
                    check_withdrawal(site, user)
                until(30, "the certificate is revoked", lambda: refused(DENIED, by_certificate, "get", "config/a"))
            check(conditions(name)["Ready"]["status"] == "True", "a problem of a user marks its cluster")

    def export_renewal(self: Any) -> None:
        """An exported Secret follows a renewal, a CA rotation and the loss of its cluster. A stuck one holds up nothing."""
        name, user, stuck = "renewer", "follower", "frozen"
        spec = {"tls": TLS | {"caOverlap": "3s"}, "auth": AUTH}
        with namespace(user) as site, contextlib.ExitStack() as undo:
            undo.callback(kubectl, "delete", "qu", user, stuck, "--ignore-not-found")
            admit_operator(site, user, stuck)
            for one in (user, stuck):
                offer(site, one, f"{NAMESPACE}/{one}")
            with self.cluster(name, 1, **spec):
                for one in (user, stuck):
                    declare(one, name, READ_ONLY, exportToNamespace=site)
                    reports(one, "True", "PermissionsApplied")
                first = exported(site, user, name)
                kubectl("delete", "secret", user)
                until(30, "the Secret returns", lambda: reports(user, "True", "PermissionsApplied") and exists(user))
                check(exported(site, user, name)["tls.crt"] != first["tls.crt"], "the certificate stayed")

                with inside(site):
                    kubectl("patch", "secret", stuck, "-p", '{"immutable":true}')
                former = security(name)["clientCA"]
                annotate(name, "rotate-ca", former)
                reloaded(name, "the rotation ends", lambda: (now := security(name))["clientCA"] != former and "rotation" not in now)
                reports(stuck, "False", "ExportProblem", "immutable")
                ready(name)
                rotated = exported(site, user, name)
                check(first["ca.crt"] not in rotated["ca.crt"], "the former CA stayed")
                with inside(site), self.client(name, rotated) as application:
                    application("get", "config/a")
                with inside(site):
                    kubectl("delete", "secret", stuck)
                offer(site, stuck, f"{NAMESPACE}/{stuck}")
                reports(stuck, "True", "PermissionsApplied")
                kubectl("delete", "qu", user, stuck)

            # Only the application's namespace survives.
            until(60, "the cluster is gone", lambda: not get("pod,pvc,secret", "", "-l", f"quorate.io/cluster={name}")["items"])
            declare(user, name, READ_ONLY, exportToNamespace=site)
            with self.cluster(name, 1, **spec):
                reports(user, "True", "PermissionsApplied")
                with inside(site), self.client(name, pki.read(user)) as application:
                    application("get", "config/a")

    def export_rollback(self: Any) -> None:
        """An operator for all namespaces needs no Role. The last release leaves the export usable, and an upgrade resumes it."""
        name, user = "returner", "traveller"
        commit = (TOP / "tests/data/releases/list.txt").read_text().split()[-1]
        with namespace(user) as site, tempfile.TemporaryDirectory() as old, contextlib.ExitStack() as undo:
            undo.callback(self.install)
            self.install(NAMESPACE, "watchNamespace=")
            undo.enter_context(self.cluster(name, 1, tls=TLS, auth=AUTH))
            undo.callback(kubectl, "delete", "qu", user)
            offer(site, user, f"{NAMESPACE}/{user}")
            spec = {"exportToNamespace": site, "secretMetadata": {"labels": {"team": "own"}}}
            declare(user, name, READ_ONLY, **spec)
            reports(user, "True", "PermissionsApplied")
            files = exported(site, user, name)

            changes_operator(name, lambda: helm("upgrade", *released_chart(commit, self.last_image, old)))
            reports(user, "True", "PermissionsApplied")
            check(exported(site, user, name) == files and label_of(user, "team") == "own", "the Secret has changed")
            with inside(site), self.client(name, files) as application:
                application("get", "config/a")
            kubectl("delete", "secret", user)
            until(30, "the Secret returns", lambda: reports(user, "True", "PermissionsApplied") and exists(user))

            changes_operator(name, lambda: self.install(NAMESPACE, "watchNamespace="))
            declare(user, name, READ_ONLY, **spec)
            check(exported(site, user, name) != files, "the export kept the former certificate")


def check_secret_metadata(user: str, of: str) -> None:
    """The user's label covers that of `commonMetadata`, on its own Secret alone, and until it is removed."""
    labels = [label_of(secret, "team") for secret in (user, f"{of}-ca", f"{of}-root")]
    check(labels == ["own", "all", "all"], f"the Secrets have the labels {labels}")
    change = {"secretMetadata": {"labels": None, "annotations": {"example.com/copy": "yes"}}}
    kubectl("patch", "qu", user, "--type=merge", "-p", json.dumps({"spec": change}))
    until(20, "the common label returns", lambda: label_of(user, "team") == "all")
    marked = [secret for secret in (user, f"{of}-ca") if "example.com/copy" in get("secret", secret)["metadata"]["annotations"]]
    check(marked == [user], f"{marked} have the annotation")


def check_withdrawal(site: str, user: str) -> None:
    """The application's side removes its annotation. The cluster's side can only delete the user."""
    with inside(site):
        kubectl("patch", "secret", user, "--type=merge", "-p", json.dumps({"metadata": {"annotations": None}, "data": None}))
    before = stored(site, user)
    reports(user, "False", "ExportProblem", "does not name this user")
    check(stored(site, user) == before, "the Secret was written without consent")
    for value in (None, "other"):
        change = json.dumps({"spec": {"exportToNamespace": value}})
        refused("delete the QuorateUser", kubectl, "patch", "qu", user, "--type=merge", "-p", change)
    kubectl("delete", "qu", user)
