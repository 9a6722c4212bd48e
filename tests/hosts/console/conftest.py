"""The browser and the stores of all tests. `.ci/steps/console` runs them."""

import contextlib
import http.server
import os
import shutil
import threading

import pytest
from harness.processes import Sandbox
from playwright.sync_api import expect, sync_playwright
from store import WAIT_SECONDS_MAX, Store

expect.set_options(timeout=WAIT_SECONDS_MAX * 1000)


@pytest.fixture(scope="session")
def browser():
    path = os.environ.get("QUORATE_CHROMIUM") or shutil.which("chromium")
    assert path, "install chromium, or set QUORATE_CHROMIUM to its path"
    # The browser resolves no name but that of the foreign page.
    rules = "MAP foreign.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
    flags = [f"--host-resolver-rules={rules}", "--no-proxy-server", "--disable-quic", "--disable-gpu"]
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=path, args=flags)


@pytest.fixture
def context(browser):
    with contextlib.closing(browser.new_context(viewport={"width": 1360, "height": 860})) as context:
        context.set_default_timeout(WAIT_SECONDS_MAX * 1000)
        yield context


@pytest.fixture
def page(context):
    """A page that fails its test after a dialog, a script error, a CSP violation or a request to another address."""
    page = context.new_page()
    faults = []
    requests = []

    def on_dialog(dialog):
        faults.append(f"dialog: {dialog.message}")
        dialog.dismiss()

    def on_message(message):
        # The browser also logs each response with an error status.
        if message.type == "error" and not message.text.startswith("Failed to load resource"):
            faults.append(message.text)

    page.on("dialog", on_dialog)
    page.on("console", on_message)
    page.on("pageerror", lambda error: faults.append(f"script error: {error}"))
    context.on("request", lambda request: requests.append(request))
    yield page
    consoles = {"/".join(request.url.split("/")[:4]) for request in requests if request.is_navigation_request()}
    foreign = [request.url for request in requests if "/".join(request.url.split("/")[:4]) not in consoles]
    assert faults == []
    assert foreign == []
    assert all(address.startswith("http://127.0.0.1:") for address in consoles)


@pytest.fixture
def start_store(tmp_path_factory):
    """Starts a store that ends with the test."""
    with contextlib.ExitStack() as stores:

        def start(names=("a",), flags=()):
            sandbox = stores.enter_context(Sandbox(WAIT_SECONDS_MAX, tmp_path_factory.mktemp("store")))
            return Store(sandbox, os.path.abspath(os.environ["QUORATE_BINARY"]), names, flags)

        yield start


@pytest.fixture
def store(start_store):
    return start_store()


@pytest.fixture
def foreign_port():
    """Serves an empty page on another port of loopback."""

    class Empty(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(b"<!doctype html><title>Foreign</title><body>")

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Empty) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server.server_port
        server.shutdown()
