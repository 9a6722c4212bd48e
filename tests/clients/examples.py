"""Runs the examples of docs/clients.md against a member with client certificates and authentication.

usage: examples.py QUORATE NAME=COMMAND...

Each command gets a directory with the files of a QuorateUser's Secret. Its user may write the prefix `shop/`.
"""

import contextlib
import pathlib
import shlex
import shutil
import subprocess
import sys
import tempfile

from driver import free_ports

SECONDS_MAX = 120


def run(*command):
    done = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)
    if done.returncode != 0:
        sys.exit(f"{shlex.join(command)} failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def start(quorate, undo):
    """Starts a member in the current directory, and returns its URL."""
    run(quorate, "certs", "--dir=.", "--member=a=localhost", "--client=root", "--client=shop")
    port, peer_port = free_ports(23700)
    url, peer = f"https://localhost:{port}", f"http://127.0.0.1:{peer_port}"
    flags = [
        f"--listen-client-urls={url}", f"--advertise-client-urls={url}", "--log-level=warn",
        f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=default={peer}",
        "--cert-file=a-server.crt", "--key-file=a-server.key", "--trusted-ca-file=ca.crt", "--client-cert-auth",
    ]
    undo.callback(undo.enter_context(subprocess.Popen([quorate, *flags])).kill)
    return url


def main(undo, quorate, *examples):
    undo.enter_context(contextlib.chdir(undo.enter_context(tempfile.TemporaryDirectory())))
    url = start(quorate, undo)
    root = [quorate, "ctl", f"--endpoints={url}", "--cacert=ca.crt", "--cert=root-client.crt", "--key=root-client.key"]
    root += ["--dial-timeout=60s", "--command-timeout=60s"]
    for user in ("root", "shop"):
        run(*root, "user", "add", user, "--no-password")
        run(*root, "role", "add", user)
        run(*root, "user", "grant-role", user, user)
    run(*root, "role", "grant-permission", "shop", "--prefix", "readwrite", "shop/")
    run(*root, "auth", "enable")

    secret = pathlib.Path("secret")
    secret.mkdir()
    (secret / "endpoint").write_text(url)
    for source, name in (("ca.crt", "ca.crt"), ("shop-client.crt", "tls.crt"), ("shop-client.key", "tls.key")):
        shutil.copy(source, secret / name)
    for example in examples:
        name, _, command = example.partition("=")
        printed, deleted = run(*shlex.split(command), str(secret)), run(*root, "del", "shop/color")
        if (printed, deleted) != ("blue\n", "1\n"):
            sys.exit(f"the {name} example printed {printed!r} and wrote {deleted.strip()} keys")
        print(f"ok the {name} example connects with the Secret", flush=True)


if __name__ == "__main__":
    with contextlib.ExitStack() as stack:
        main(stack, *sys.argv[1:])
