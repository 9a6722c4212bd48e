"""Runs the first clients of docs/clients.md against `quorate demo`, and checks that the page shows their files."""

import argparse
import os
import shlex
import signal
import sys
from pathlib import Path

from harness.members import fetch
from harness.processes import Sandbox, require

CLIENTS = Path(__file__).resolve().parents[1]
PAGE = next(parent for parent in CLIENTS.parents if (parent / "docs").is_dir()) / "docs/clients.md"
# For each language, the name that its code blocks have on the page, and its file.
SOURCES = {
    "go": ("go", "go/hello/main.go"),
    "java": ("java", "java/src/main/java/Hello.java"),
    "python": ("python", "python/hello.py"),
    "node": ("js", "node/hello.js"),
    "rust": ("rust", "rust/examples/hello.rs"),
}
IS_ISOLATED = "QUORATE_HELLO_ISOLATED"


def check_page() -> None:
    page = PAGE.read_text()
    for block_name, path in SOURCES.values():
        block = f"```{block_name} hello\n{(CLIENTS / path).read_text()}```\n"
        require(block in page, f"docs/clients.md does not show {path} as it is")


def check_client(sandbox: Sandbox, server: Path, language: str, command: str) -> None:
    # The earlier client has written the same value.
    sandbox.check(server, "ctl", "del", "color")
    printed = sandbox.check(*shlex.split(command))
    require(printed == "blue\n", f"the client in {language} has printed {printed!r}")
    stored = sandbox.check(server, "ctl", "get", "color")
    require(stored == "color\nblue\n", f"the client in {language} has stored {stored!r}")
    print(f"{language} hello: passed", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("server", type=Path, help="a `quorate`")
    parser.add_argument("--program", action="append", required=True, metavar="LANGUAGE=COMMAND")
    options = parser.parse_args()
    server = options.server.absolute()
    # On SIGTERM the sandbox ends all processes of the test.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))

    check_page()
    with Sandbox() as sandbox:
        sandbox.check("ip", "link", "set", "lo", "up")
        demo = sandbox.spawn("demo", [server, "demo"])
        # The demo stops its members on SIGTERM. The sandbox would kill only the demo itself.
        sandbox.callback(demo.wait, sandbox.seconds_max)
        sandbox.callback(demo.terminate)
        sandbox.wait_ready("demo", lambda: fetch("http://127.0.0.1:2379/readyz"))
        for program in options.program:
            language, command = program.split("=", 1)
            check_client(sandbox, server, language, command)


if __name__ == "__main__":
    if IS_ISOLATED not in os.environ:
        # The clients dial port 2379, so they get a network in which only the demo listens.
        os.environ[IS_ISOLATED] = "1"
        os.execvp("unshare", ["unshare", "--map-root-user", "--net", *sys.orig_argv])
    main()
