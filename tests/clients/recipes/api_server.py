"""A real kube-apiserver, and requests to it."""

import json
import ssl
import urllib.request

from cluster import eventually


class ApiServer:
    """Runs with `flags`. Requests carry the client certificate in the file `identity`, which also has the key."""

    def __init__(self, network, name, flags, address, ca, identity):
        self.url = f"https://{address}"
        self.tls = ssl.create_default_context(cafile=ca)
        self.tls.load_cert_chain(identity)
        self.process = network.spawn(name, ["kube-apiserver", *flags])
        eventually(f"{name} is ready", self.is_ready)

    def is_ready(self):
        with self.open("/readyz") as response:
            return response.read() == b"ok"

    def open(self, path, body=None):
        data = body and json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, {"Content-Type": "application/json"})
        return urllib.request.urlopen(request, timeout=90, context=self.tls)

    def call(self, path, body=None):
        """Gets an object, or creates one from `body`."""
        with self.open(path, body) as response:
            return json.load(response)
