"""Runs the examples of docs/clients.md against a member with client certificates and authentication.

usage: examples.py QUORATE NAME=COMMAND...

Each command gets a directory with the files of a QuorateUser's Secret. Its user may write the prefix `shop/`.
"""

import os
import shlex
import shutil
import sys

from harness.members import Member
from harness.processes import Sandbox, free_port

SECONDS_MAX = 120


def start(sandbox, quorate):
    """Starts a member, and returns its URL."""
    sandbox.check(quorate, "certs", "--dir=.", "--member=a=localhost", "--client=root", "--client=shop")
    tls = ["--cert-file=a-server.crt", "--key-file=a-server.key", "--trusted-ca-file=ca.crt", "--client-cert-auth"]
    member = Member(sandbox, quorate, extra_flags=tls, url=f"https://localhost:{free_port()}")
    member.spawn()
    return member.url


def main(sandbox, quorate, *examples):
    url = start(sandbox, quorate)
    root = [quorate, "ctl", f"--endpoints={url}", "--cacert=ca.crt", "--cert=root-client.crt", "--key=root-client.key"]
    root += ["--dial-timeout=60s", "--command-timeout=60s"]
    for user in ("root", "shop"):
        sandbox.check(*root, "user", "add", user, "--no-password")
        sandbox.check(*root, "role", "add", user)
        sandbox.check(*root, "user", "grant-role", user, user)
    sandbox.check(*root, "role", "grant-permission", "shop", "--prefix", "readwrite", "shop/")
    sandbox.check(*root, "auth", "enable")

    secret = sandbox.directory / "secret"
    secret.mkdir()
    (secret / "endpoint").write_text(url)
    for source, name in (("ca.crt", "ca.crt"), ("shop-client.crt", "tls.crt"), ("shop-client.key", "tls.key")):
        shutil.copy(sandbox.directory / source, secret / name)
    for example in examples:
        name, _, command = example.partition("=")
        printed = sandbox.check(*shlex.split(command), secret, env=os.environ)
        deleted = sandbox.check(*root, "del", "shop/color")
        if (printed, deleted) != ("blue\n", "1\n"):
            sys.exit(f"the {name} example printed {printed!r} and wrote {deleted.strip()} keys")
        print(f"ok the {name} example connects with the Secret", flush=True)


if __name__ == "__main__":
    with Sandbox(SECONDS_MAX) as sandbox:
        main(sandbox, *sys.argv[1:])
