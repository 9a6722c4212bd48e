"""The private network of one test: its addresses, host names, commands and certificates."""

import shutil
import subprocess

from harness.processes import output

ADDRESSES = ["192.0.2.1", "192.0.2.2", "192.0.2.3"]
COMMAND_SECONDS_MAX = 180


def attempt(*command, **options):
    return subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_SECONDS_MAX, check=False, **options)


def run(*command, **options):
    """Returns the output of a command that must succeed."""
    return output(attempt(*command, **options))


class Network:
    """Needs the namespaces that `__main__` creates."""

    def __init__(self, sandbox, program):
        self.sandbox = sandbox
        self.program = program
        self.is_etcd = program.endswith("/etcd")
        run("ip", "link", "set", "lo", "up")
        # kubeadm needs an interface besides the loopback interface.
        run("ip", "link", "add", "lan", "up", "type", "bridge")
        sandbox.callback(run, "ip", "link", "delete", "lan")
        for address in ADDRESSES:
            run("ip", "address", "add", f"{address}/32", "dev", "lan")
        # Milvus writes its PID file there.
        run("mount", "--types=tmpfs", "tmpfs", "/run")
        sandbox.callback(run, "umount", "--lazy", "/run")
        self.hosts = self.sandbox.directory / "hosts"
        self.hosts.write_text("127.0.0.1 localhost\n")
        run("mount", "--bind", self.hosts, "/etc/hosts")
        sandbox.callback(run, "umount", "--lazy", "/etc/hosts")

    def add_service(self, names):
        """Resolves each name to all addresses. Clients try them in turn, where a Service would choose a ready pod."""
        with self.hosts.open("a") as hosts:
            hosts.writelines(f"{address} {' '.join(names)}\n" for address in ADDRESSES)

    def secret(self, name):
        """Returns the directory with the keys of a Secret."""
        directory = self.sandbox.directory / "secrets" / name
        directory.mkdir(parents=True, exist_ok=True)
        return directory

    def issue(self, name, subject, issuer=None, extensions=()):
        """Writes `tls.crt`, `tls.key` and `ca.crt` into a Secret. Without the Secret of an issuer, makes a CA."""
        secret = self.secret(name)
        command = ["openssl", "req", "-x509", "-config", "/dev/null", "-newkey", "rsa:2048", "-noenc", "-subj", subject]
        command += ["-keyout", secret / "tls.key", "-out", secret / "tls.crt"]
        if issuer:
            command += ["-CA", issuer / "tls.crt", "-CAkey", issuer / "tls.key"]
        else:
            extensions = ["basicConstraints=critical,CA:TRUE", "keyUsage=critical,keyCertSign"]
        run(*command, *(f"-addext={extension}" for extension in extensions))
        shutil.copy((issuer or secret) / "tls.crt", secret / "ca.crt")
        return secret
