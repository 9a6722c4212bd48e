"""Gathers evidence without the operator: from the API server, through the client Service, and from the bucket."""

import base64
import contextlib
import http.client
import json
import pathlib
import socket
import subprocess
import tempfile
import urllib.parse
from collections.abc import Iterator
from xml.etree import ElementTree

from .checker import Json

PROBE_SECONDS_MAX = 10
WATCH_SECONDS = 300
PAGES_MAX = 10
CURL = ["curl", "--disable", "--silent", "--show-error", "--globoff", "--noproxy", "*", "--max-time", str(PROBE_SECONDS_MAX)]


def read_api(proxy: str, path: str) -> Iterator[Json]:
    """Yields a list, or the changes of a watch, from the socket of `kubectl proxy`. Yields nothing without the CRD."""
    with contextlib.closing(http.client.HTTPConnection("localhost")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.settimeout(WATCH_SECONDS + PROBE_SECONDS_MAX)
        connection.sock.connect(proxy)
        connection.request("GET", path)
        response = connection.getresponse()
        if response.status not in (200, 404):
            raise OSError(f"{path} has the status {response.status}")
        if response.status == 200:
            yield from map(json.loads, response if "watch=true" in path else [response.read()])


def transaction(may_write: bool) -> bytes:
    """Returns the gRPC frame of a Txn without comparisons, whose failure branch therefore never runs.

    A put in that branch sends the Txn through Raft and the WAL, but changes no key, revision or quota, on which
    scenarios assert. A range in its place makes the Txn a linearizable read, which needs a quorum and no disk.
    """
    message = b"observer"
    # From the inside: the key, RequestOp.request_put or request_range, and TxnRequest.failure.
    for number in (1, 2 if may_write else 1, 3):
        message = bytes([number << 3 | 2, len(message)]) + message
    return b"\0" + len(message).to_bytes(4, "big") + message


def put(on_node: list[str], address: str, root: Json | None, may_write: bool) -> str | None:
    """Sends the Txn on a new connection, by TLS if there is a Secret of root. Returns the error.

    The probe uses gRPC, because the JSON gateway takes no certificate as a user. The command `on_node` enters the
    network of a node. Only nodes route the IPs of Services, and the operator's NetworkPolicy leaves the client port open.
    """
    command = [*on_node, *CURL, "--dump-header", "-", "--output", "/dev/null", "--data-binary", "@-"]
    command += ["--header", "content-type: application/grpc", "--header", "te: trailers"]
    with tempfile.TemporaryDirectory() as directory:
        if root:
            identity = pathlib.Path(directory, "root.pem")
            identity.write_bytes(b"\n".join(base64.b64decode(root["data"].get(key, "")) for key in ("tls.crt", "tls.key")))
            # No certificate names the IP of the Service. The scenarios of TLS verify the server.
            command += ["--http2", "--insecure", "--cert", str(identity)]
        else:
            command.append("--http2-prior-knowledge")
        command.append(f"{'https' if root else 'http'}://{address}/etcdserverpb.KV/Txn")
        done = subprocess.run(command, input=transaction(may_write), capture_output=True, check=False)
    lines = (done.stdout + done.stderr).decode(errors="replace").splitlines()
    if "grpc-status: 0" in lines:
        return None
    causes = [line for line in lines if line.startswith(("grpc-message", "curl"))] or lines
    return f"a Txn through the Service at {address} fails: {urllib.parse.unquote(' '.join(causes))}"


def list_bucket(s3: Json) -> list[str] | None:
    """Returns the paths below a target on the suite's S3 server, or None without a complete listing."""
    prefix = (s3.get("prefix", "").rstrip("/") + "/").lstrip("/")
    signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", "test:testtest", "--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
    keys: list[str] = []
    for _ in range(PAGES_MAX):
        # curl 7 signs the query as it is, so the parameters are sorted.
        parameters = {"list-type": "2", "prefix": prefix} | ({"start-after": keys[-1]} if keys else {})
        url = f"{s3['endpoint']}/{s3['bucket']}?{urllib.parse.urlencode(parameters, quote_via=urllib.parse.quote)}"
        done = subprocess.run([*CURL, "--fail", *signed, url], capture_output=True, check=False)
        if done.returncode != 0:
            return None
        page = ElementTree.fromstring(done.stdout)
        keys += [key.text or "" for key in page.findall("{*}Contents/{*}Key")]
        if page.findtext("{*}IsTruncated") != "true":
            return [key.removeprefix(prefix) for key in keys]
    return None
