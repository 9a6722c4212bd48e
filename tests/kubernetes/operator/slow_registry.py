"""A registry from which no pull ever ends. It prints its port on the loopback address, and runs until its input is closed."""

import http.server
import sys
import threading


class Handler(http.server.BaseHTTPRequestHandler):
    # A runtime may try TLS first, and falls back only after a response with a status line.
    default_request_version = "HTTP/1.0"

    def do_HEAD(self) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "application/vnd.oci.image.manifest.v1+json")
        self.send_header("Content-Length", "1000")
        self.send_header("Docker-Content-Digest", "sha256:" + "0" * 64)
        self.end_headers()

    def do_GET(self) -> None:
        self.do_HEAD()
        threading.Event().wait()

    def log_message(self, *_: object) -> None:
        """Keeps the requests out of the suite's report."""


if __name__ == "__main__":
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(server.server_port, flush=True)
    sys.stdin.read()
