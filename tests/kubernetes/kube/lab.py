"""Starts a Kubernetes cluster on this machine, and the three members in which its API server stores everything."""

import collections
import os
import pathlib
import re
import signal
import subprocess
import sys

import kubeadm
from checking import parse_metrics, until
from harness.processes import require

LAB = pathlib.Path(os.path.abspath(__file__)).parent.parent.parent / "lab" / "lab"
KEPT = pathlib.Path(os.environ.get("KUBE_LAB", pathlib.Path.home() / ".cache" / "kube-lab"))
STATE = KEPT / "state"
NETWORK = pathlib.Path("/run/netns/lab-cp")  # the network of the control plane
MEMBERS = {f"store{n}": f"10.200.0.2{n}" for n in (1, 2, 3)}  # each on a host of its own


def run(*arguments, **variables):
    """Runs a command of the lab, and returns its output."""
    done = subprocess.run([LAB, *arguments], env=os.environ | variables, capture_output=True, text=True, timeout=300, check=False)
    require(done.returncode == 0, (done.stdout + done.stderr)[-600:])
    return done.stdout


def up(server, flags):
    """Starts the members, and a cluster with one node. Returns the output of the lab."""
    for member, address in MEMBERS.items():
        run("host", member, address)
    server.flags, client_flags = kubeadm.generate(run, STATE, MEMBERS)
    server.start(MEMBERS)
    until(60, "the members pass kubeadm's probes", server.probe)
    return run("up", "1", APISERVER_FLAGS=" ".join([flags, *client_flags]))


def down():
    """Ends all processes that the lab started."""
    subprocess.run([LAB, "down"], capture_output=True, timeout=90, check=False)


def page(member, path):
    """Reads a page of the metrics listener, which kubeadm binds to the loopback address."""
    read = f"import urllib.request as r; print(r.urlopen('http://127.0.0.1:2381{path}', timeout=5).read().decode())"
    return run("exec", member, sys.executable, "-c", read)


def dialing():
    """Returns the first member, and the flags that dial it with the API server's certificate."""
    first, address = next(iter(MEMBERS.items()))
    pki = STATE / first / "etc/kubernetes/pki"
    client = pki / "apiserver-etcd-client"
    credentials = [f"--cacert={pki}/etcd/ca.crt", f"--cert={client}.crt", f"--key={client}.key"]
    return first, [f"--endpoints=https://{address}:2379", *credentials]


def ask(binary, *arguments):
    """Runs a client command of `quorate` against the first member."""
    first, flags = dialing()
    return run("exec", first, binary, *arguments, *flags)


def keep_asking(name, binary, *arguments):
    """Runs such a command in the background, until the lab ends."""
    first, flags = dialing()
    run("start", first, name, binary, *arguments, *flags)


def pid(member):
    return int((STATE / "run" / f"{member}.member.pid").read_text())


class Server:
    """The store of the API server. Its members are killed and restarted, and measured over all their processes."""

    def __init__(self, name, binary, *more_flags):
        self.name, self.binary, self.flags = name, str(binary), {}
        self.more_flags = more_flags
        self.cost = collections.Counter()
        self.calls = collections.Counter()

    def probe(self):
        return [page(member, path) for member in MEMBERS for path in ("/livez", "/readyz")]

    def leaders(self):
        return [member for member in MEMBERS if parse_metrics(page(member, "/metrics"))["etcd_server_is_leader"]]

    def account(self, member):
        """Adds the usage of the current process, once before its end."""
        proc = pathlib.Path("/proc") / str(pid(member))
        ticks = proc.joinpath("stat").read_text().rsplit(")", 1)[1].split()[11:13]
        self.cost["CPU seconds"] += sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
        # `write_bytes` would count whole pages of the cache, up to 512 times too much.
        written = re.search(r"^wchar: (\d+)", proc.joinpath("io").read_text(), re.MULTILINE)
        self.cost["MiB written"] += int(written[1]) / 2**20
        status = proc.joinpath("status").read_text()
        for field, name in (("VmHWM", "MiB resident, peak"), ("RssAnon", "MiB anonymous, at the end")):
            kib = int(re.search(rf"^{field}:\s+(\d+)", status, re.MULTILINE)[1])
            peak = self.cost[name] if field == "VmHWM" else 0
            self.cost[name] = max(peak, kib / 1024)
        for line, value in parse_metrics(page(member, "/metrics")).items():
            if found := re.match(r'grpc_server_(\w+)_total\{.*grpc_method="(\w+)"', line):
                code = re.search(r'grpc_code="(\w+)"', line)
                self.calls[found[2], found[1], code[1] if code else ""] += value

    def kill(self, members):
        for member in members:
            self.account(member)
        for member in members:
            os.kill(pid(member), signal.SIGKILL)
        until(20, "the killed members are gone", lambda: not any(alive(pid(each)) for each in members), every=0.01)

    def start(self, members):
        for member in members:
            run("start", member, "member", self.binary, *self.flags[member], *self.more_flags)

    def data_mib(self):
        files = (file for file in STATE.glob("store*/var/lib/etcd/**/*") if file.is_file())
        return sum(file.stat().st_blocks * 512 for file in files) / 2**20


def alive(pid):
    try:
        return pathlib.Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except FileNotFoundError:
        return False
