"""The scenarios of suite.py with the real cert-manager. Each installs it, so no two may run at the same time."""

import contextlib
import json
import pathlib
import shutil
import subprocess
import tempfile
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
    cluster,
    get,
    inside,
    kubectl,
    patch,
    pods,
    ready,
    reported,
    rolled,
    run,
    temporary,
    uids,
    until,
)
from security import TLS, processes, refused, reloaded, security

VERSION = "cert-manager.io/v1"
NOTE = "example.com/note"


def is_installed() -> bool:
    return bool(kubectl("get", "crd", "certificates.cert-manager.io", "--ignore-not-found"))


@contextlib.contextmanager
def installed() -> Iterator[str]:
    """Runs cert-manager on this machine, unless the cluster has it. Yields the namespace of ClusterIssuers' Secrets."""
    if is_installed():
        yield "cert-manager"
        return
    binary = shutil.which("cert-manager")
    if not binary:
        raise Failure("cert-manager is not on the PATH; run `tests/lab/install cert-manager`")
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as undo:
        undo.callback(kubectl, "delete", "--ignore-not-found", "-f", f"{binary}-crds")
        kubectl("create", "-f", f"{binary}-crds")
        kubectl("wait", "--for=condition=Established", "--timeout=90s", "-f", f"{binary}-crds")
        kubeconfig = pathlib.Path(directory, "kubeconfig")
        kubeconfig.write_text(kubectl("config", "view", "--minify", "--flatten"))
        logs = pathlib.Path(directory, "logs")
        process = subprocess.Popen([binary, kubeconfig, NAMESPACE], stderr=undo.enter_context(logs.open("w")))
        undo.callback(process.wait)
        undo.callback(process.kill)
        try:
            yield NAMESPACE
        except Failure:
            print(logs.read_text()[-3000:])
            raise


@contextlib.contextmanager
def issuer(kind: str, name: str, namespace: str = NAMESPACE) -> Iterator[None]:
    """Provides a CA issuer. Its self-signed Certificate and its Secret are called NAME-signer."""
    root = f"{name}-signer"
    certificate = {"isCA": True, "commonName": root, "secretName": root, "duration": "87600h", "issuerRef": {"name": root}}
    with inside(namespace), contextlib.ExitStack() as undo:
        undo.callback(kubectl, "delete", "secret", root, "--ignore-not-found")
        undo.enter_context(temporary(VERSION, "Issuer", root, spec={"selfSigned": {}}))
        undo.enter_context(temporary(VERSION, "Certificate", root, spec=certificate))
        kubectl("wait", "--for=condition=Ready", "--timeout=90s", f"certificate/{root}")
        undo.enter_context(temporary(VERSION, kind, name, spec={"ca": {"secretName": root}}))
        with inside(NAMESPACE):
            yield


def reports_failure(name: str, words: str) -> None:
    """Waits for these words. Another failure may come first, because admission learns of new CRDs only every 30 s."""
    until(60, f"{name} reports {words!r}", lambda: words in reported(name, "ApplyFailed"))


def renew(name: str) -> dict[str, Any]:
    """Renews a Certificate as `cmctl renew` does, and returns its new status."""
    before = get("certificate", name)["status"]
    condition = {"type": "Issuing", "status": "True", "reason": "ManuallyTriggered"}
    change = [{"op": "add", "path": "/status/conditions/-", "value": condition}]
    kubectl("patch", "certificate", name, "--subresource=status", "--type=json", "-p", json.dumps(change))

    def renewed() -> dict[str, Any]:
        status = get("certificate", name)["status"]
        check(status["revision"] > before["revision"] and status["notAfter"] > before["notAfter"], f"it has {status}")
        return status

    return until(60, f"{name} is renewed", renewed)


def renew_server(name: str, load: str) -> None:
    """Waits for all members, because the status has the earliest expiry that the operator sees on their ports."""
    expiry = renew(f"{name}-server")["notAfter"]
    reloaded(name, "the members serve the renewed certificate", lambda: security(name)["notAfter"] == expiry, load)


def describe(secret: str) -> str:
    return run("openssl", "x509", "-noout", "-text", text=pki.read(secret)["tls.crt"])


def check_metadata(name: str, team: str | None, note: str | None) -> None:
    """Waits until a Certificate and its Secret have this label and this annotation. None stands for a missing entry."""

    def holds() -> bool:
        for kind in ("certificate", "secret"):
            metadata = get(kind, name)["metadata"]
            found = metadata.get("labels", {}).get("team"), metadata.get("annotations", {}).get(NOTE)
            check(found == (team, note), f"the {kind} has {found}")
        return True

    until(60, f"{name} has {team} and {note}", holds)


def change_metadata(name: str) -> None:
    """Changes and removes `commonMetadata`. Neither may cause a new certificate."""
    before = pki.read(f"{name}-server")
    patch(name, {"commonMetadata": {"labels": {"team": "bank"}, "annotations": None}})
    check_metadata(f"{name}-server", "bank", None)
    patch(name, {"commonMetadata": None})
    check_metadata(f"{name}-server", None, None)
    check(pki.read(f"{name}-server") == before, "cert-manager issued another certificate")


class CertManagerScenarios:
    def cert_manager(self) -> None:
        """A cluster follows cert-manager's renewals without a restart, and its Secret follows commonMetadata."""
        name = "managed"
        settings = {"issuerRef": {"name": "company", "kind": "ClusterIssuer"}}
        tls = {"mode": "CertManager", "certManager": settings, "extraNames": ["kv.example.com"], "caOverlap": "12s"}
        common = {"labels": {"team": "shop"}, "annotations": {NOTE: "first"}}
        with contextlib.ExitStack() as undo:
            # The cluster waits for cert-manager, and then for its issuer.
            apply(cluster(name, tls=tls, commonMetadata=common))
            undo.callback(kubectl, "delete", "qc/managed", "secret/managed-server", "--ignore-not-found")
            if not is_installed():
                reports_failure(name, "install it")
            issuers = undo.enter_context(installed())
            until(60, "a Certificate exists", lambda: get("certificate", "managed-server"))
            check(not pods(name), "a pod started without its certificate")
            undo.enter_context(issuer("ClusterIssuer", "company", issuers))
            self.check_tools(name)
            before = processes(name)
            check("DNS:kv.example.com" in describe("managed-server"), "the certificate lacks the extra name")
            check(pki.read("managed-client")["ca.crt"] == pki.read("managed-server")["ca.crt"], "clients trust another CA")
            check_metadata("managed-server", "shop", "first")

            # Renew the certificate, and then also its CA, which gets a new key.
            with self.writes(name, "managed-client") as load:
                renew_server(name, load)
                with inside(issuers):
                    renew("company-signer")
                    new_ca = pki.read("company-signer")["tls.crt"]
                renew_server(name, load)
            with self.client(name, pki.read("managed-client") | {"ca.crt": new_ca}) as client:
                client("put", "key", "value")
            check_metadata("managed-server", "shop", "first")
            change_metadata(name)

            # Leave cert-manager.
            own = pki.read("managed-ca")["client.crt"]
            patch(name, {"tls": TLS | {"caOverlap": "0s"}})
            reloaded(name, "the operator's CA serves", lambda: pki.read("managed-client")["ca.crt"] == own)
            refused("not found", get, "certificate", "managed-server")
            check(processes(name) == before, "a member restarted")

    def vault(self) -> None:
        """The operator asks for an RSA key and another domain, and lets cert-manager overwrite no foreign Secret."""
        settings = {"issuerRef": {"name": "vault"}, "privateKey": {"algorithm": "RSA"}}
        tls = {"mode": "CertManager", "certManager": settings, "clusterDomain": "corp.example"}
        with contextlib.ExitStack() as undo, installed(), issuer("Issuer", "vault"):
            undo.callback(kubectl, "delete", "qc/vault", "secret/vault-server", "--ignore-not-found")
            pki.write("vault-server", {"password": "of another application"})
            apply(cluster("vault", replicas=1, tls=tls))
            reports_failure("vault", "would overwrite")
            refused("not found", get, "certificate", "vault-server")
            kubectl("delete", "secret", "vault-server")
            ready("vault")
            issued = describe("vault-server")
            for words in ("rsaEncryption", "(2048 bit)", f"DNS:vault.{NAMESPACE}.svc.corp.example"):
                check(words in issued, f"the certificate lacks {words}: {issued}")
            # A Secret that cert-manager has issued is not foreign. The operator watches no Certificates, so the spec changes too.
            kubectl("delete", "certificate", "vault-server")
            patch("vault", {"tls": {"extraNames": ["kv.corp.example"]}})
            until(60, "the certificate has the new name", lambda: "DNS:kv.corp.example" in describe("vault-server"))

    def kamaji(self) -> None:
        """The manifests of the recipe for Kamaji give it a certificate of root, which outlives a renewal of the CA."""
        manifests = (TOP / "docs/recipes/kamaji.md").read_text().split("```yaml\n")[1].split("```")[0]
        with installed(), contextlib.ExitStack() as undo:
            undo.callback(kubectl, "delete", "pvc", "-l", "quorate.io/cluster=tenants", "--wait=false")
            undo.callback(kubectl, "delete", "secret", "tenants-issuer", "tenants-kamaji", "tenants-server", "--ignore-not-found")
            undo.callback(kubectl, "delete", "-f", "-", text=manifests)
            apply(manifests)
            for condition in ("Secure", "Ready"):
                kubectl("wait", f"--for=condition={condition}", "--timeout=10m", "qc/tenants", timeout=620)
            with self.client("tenants", pki.read("tenants-kamaji")) as root:
                root("user", "add", "tenant", "--no-password")
                renew("tenants-issuer")
                renewed = pki.read("tenants-issuer")["ca.crt"]
                until(60, "the members get the CA", lambda: renewed in pki.read("tenants-members")["client-ca.crt"])
                # Restarted members have certainly loaded the renewed CA.
                before = uids("tenants")
                annotate("tenants", "restart", "now")
                rolled("tenants", before)
                check(root("user", "list").split() == ["root", "tenant"], "a user is gone")
