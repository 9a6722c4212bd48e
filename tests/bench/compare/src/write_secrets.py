"""Writes Secrets from threads, as an administrator's script does. `compare --rows KubernetesScript` runs this file.

Arguments: the API server's port on 127.0.0.1, its token, the PEM of its CA, and the number of Secrets.
"""

import base64
import http.client
import json
import os
import ssl
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

THREADS = 16
SECRET_BYTES = 8000
UPDATES = 2
PAGE_SECRETS = 500
PATH = "/api/v1/namespaces/compare/secrets"


class Client:
    """An HTTP/1.1 connection to the API server."""

    def __init__(self, port: int, token: str, ca_pem: str) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=ca_pem)
        self.connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=60, context=context)
        self.headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}

    def send(self, method: str, path: str, body: str | None = None) -> Any:
        self.connection.request(method, path, body, self.headers)
        response = self.connection.getresponse()
        text = response.read().decode()
        if response.status not in (200, 201):
            raise RuntimeError(f"{method} {path} returned {response.status}: {text}")
        return json.loads(text)

    def write(self, method: str, path: str, secret: dict[str, Any]) -> Any:
        """Writes the Secret with new random data, and returns its new version."""
        data = {"value": base64.b64encode(os.urandom(SECRET_BYTES)).decode()}
        written = self.send(method, path, json.dumps({**secret, "data": data}))
        if written["data"] != data:
            raise RuntimeError(f"the response to {method} {path} differs from the request")
        return written


def write_and_list(client: Client, numbers: range) -> None:
    for number in numbers:
        name = f"secret-{number}"
        secret = client.write("POST", PATH, {"metadata": {"name": name}})
        for _ in range(UPDATES):
            secret = client.write("PUT", f"{PATH}/{name}", secret)

    listed = client.send("GET", f"{PATH}?limit={PAGE_SECRETS}")["items"]
    if len(listed) < min(len(numbers), PAGE_SECRETS):
        raise RuntimeError(f"the list has only {len(listed)} Secrets")


def main() -> None:
    port, token, ca_pem, count = sys.argv[1:]
    clients = [Client(int(port), token, ca_pem) for _ in range(THREADS)]
    shares = [range(first, int(count), THREADS) for first in range(THREADS)]
    with ThreadPoolExecutor(THREADS) as threads:
        list(threads.map(write_and_list, clients, shares))


if __name__ == "__main__":
    main()
