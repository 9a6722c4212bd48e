"""Starts MinIO, SeaweedFS and Azurite on loopback, each with one empty bucket and without telemetry."""

import base64
import email.utils
import hashlib
import hmac
import json
import os
import re
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from harness.processes import Failed, Sandbox, free_port, require, wait_until

BUCKET = "backups"
USER = "tester"
SECRET = "testtest"
DEADLINE_S = 120

T = TypeVar("T")


@dataclass
class Store:
    url: str
    # The endpoint and the credentials. Without them, `quorate` would call the metadata service of a cloud.
    variables: dict[str, str]


def run(words: list[str], variables: dict[str, str], code: int = 0, stdin: str = "") -> str:
    """Runs a command that must have this exit code, and returns its stdout and stderr."""
    environment = {"PATH": os.environ["PATH"]} | variables
    ended = subprocess.run(
        words, env=environment, input=stdin, capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    require(ended.returncode == code, f"{' '.join(words)} exits with {ended.returncode}: {ended.stdout}{ended.stderr}")
    return ended.stdout + ended.stderr


def eventually(attempt: Callable[[], T]) -> T:
    """Repeats `attempt` until it does not fail. The list makes an empty result true."""
    return wait_until("the command succeeds", lambda: [attempt()], DEADLINE_S, poll_seconds=0.2, tolerate=(Failed,))[0]


def curl(method: str, url: str, headers: dict[str, str], *flags: str) -> str:
    named = [f"-H{name}: {value}" for name, value in headers.items()]
    return run(["curl", "-q", "-sS", "--fail-with-body", "-X", method, url, *named, *flags], {})


def s3_request(store: Store, method: str, path: str, body: str = "") -> str:
    headers = {"x-amz-content-sha256": hashlib.sha256(body.encode()).hexdigest(), "content-type": "text/xml"}
    url = f"{store.variables['AWS_ENDPOINT_URL']}/{BUCKET}{path}"
    return curl(method, url, headers, "--aws-sigv4", "aws:amz:us-east-1:s3", "-u", f"{USER}:{SECRET}", "-d", body)


def azure_put(store: Store, path: str, parameter: str, headers: dict[str, str]) -> str:
    """Sends a PUT without a body, signed by the account's shared key."""
    headers = headers | {"x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
    unused_standard_headers = [""] * 11
    signed = ["PUT", *unused_standard_headers, *(f"{name}:{value}" for name, value in sorted(headers.items()))]
    signed += [f"/{USER}/{USER}/{BUCKET}{path}", parameter.replace("=", ":")]
    signature = base64.b64encode(hmac.digest(base64.b64decode(SECRET), "\n".join(signed).encode(), "sha256"))
    url = f"{store.variables['AZURE_STORAGE_ENDPOINT']}/{BUCKET}{path}?{parameter}"
    return curl("PUT", url, headers | {"authorization": f"SharedKey {USER}:{signature.decode()}"})


def credentials_without_delete(store: Store) -> dict[str, str]:
    """Asks MinIO for temporary credentials with all permissions of the manual, except for `s3:DeleteObject`."""
    actions = [f"s3:{action}" for action in ("GetObject", "ListBucket", "PutObject", "AbortMultipartUpload")]
    policy = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": actions, "Resource": ["arn:aws:s3:::*"]}]}
    flags = ["--aws-sigv4", "aws:amz:us-east-1:sts", "-u", f"{USER}:{SECRET}", "-d", "Action=AssumeRole&Version=2011-06-15"]
    response = curl("POST", f"{store.variables['AWS_ENDPOINT_URL']}/", {}, *flags, "--data-urlencode", f"Policy={json.dumps(policy)}")
    elements = {"AWS_ACCESS_KEY_ID": "AccessKeyId", "AWS_SECRET_ACCESS_KEY": "SecretAccessKey", "AWS_SESSION_TOKEN": "SessionToken"}
    return {name: re.findall(f"<{element}>(.*?)<", response)[0] for name, element in elements.items()}


def create_s3_bucket(port: int) -> Store:
    keys = {"AWS_ACCESS_KEY_ID": USER, "AWS_SECRET_ACCESS_KEY": SECRET}
    store = Store(f"s3://{BUCKET}", keys | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}"})
    eventually(lambda: s3_request(store, "PUT", ""))
    return store


def minio(sandbox: Sandbox) -> Store:
    """The bucket has versioning, so it keeps listing an emptied folder."""
    port = free_port()
    variables = sandbox.environment | {"MINIO_ROOT_USER": USER, "MINIO_ROOT_PASSWORD": SECRET}
    variables |= {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "MINIO_CALLHOME_ENABLE": "off"}
    sandbox.spawn("store", ["minio", "server", "--quiet", f"--address=127.0.0.1:{port}", "objects"], env=variables)
    store = create_s3_bucket(port)
    s3_request(store, "PUT", "?versioning=", "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>")
    return store


def seaweedfs(sandbox: Sandbox) -> Store:
    identity = {"name": USER, "credentials": [{"accessKey": USER, "secretKey": SECRET}], "actions": ["Admin"]}
    (sandbox.directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    parts = ("master", "volume", "filer", "s3")
    ports = {f"{part}.port{kind}": free_port() for part in parts for kind in ("", ".grpc")}
    words = ["weed", "-logtostderr", "server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
    words += [f"-dir={sandbox.directory}", "-master.peers=none", "-master.volumeSizeLimitMB=64", "-volume.max=32"]
    words += ["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", "-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]
    # No flag moves these sockets.
    for part in parts:
        sandbox.callback(Path(f"/tmp/seaweedfs-{part}-grpc-{ports[f'{part}.port.grpc']}.sock").unlink, missing_ok=True)
    sandbox.spawn("store", words + [f"-{name}={port}" for name, port in ports.items()])
    return create_s3_bucket(ports["s3.port"])


def azurite(sandbox: Sandbox) -> Store:
    port = free_port()
    words = ["azurite-blob", "--disableTelemetry", "--blobHost", "127.0.0.1", "--blobPort", str(port), "--inMemoryPersistence"]
    sandbox.spawn("store", words, env=sandbox.environment | {"AZURITE_ACCOUNTS": f"{USER}:{SECRET}"})
    keys = {"AZURE_STORAGE_ACCOUNT_NAME": USER, "AZURE_STORAGE_ACCOUNT_KEY": SECRET}
    store = Store(f"az://{BUCKET}", keys | {"AZURE_STORAGE_ENDPOINT": f"http://127.0.0.1:{port}/{USER}"})
    eventually(lambda: azure_put(store, "", "restype=container", {}))
    return store
