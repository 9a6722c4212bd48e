"""Lets kubeadm generate certificates and flags, as for a highly available etcd cluster."""

import json
import re
import shutil

ETCD_PKI = "etc/kubernetes/pki/etcd"
CERTIFICATES = ("etcd-ca", "etcd-server", "etcd-peer", "apiserver-etcd-client")


def configuration(version, member, members):
    peers = ",".join(f"{name}=https://{address}:2380" for name, address in members.items())
    endpoints = ",".join(f"https://{address}:2379" for address in members.values())
    node = {
        "kind": "InitConfiguration",
        "nodeRegistration": {"name": member, "criSocket": "unix:///unused"},
        "localAPIEndpoint": {"advertiseAddress": members[member]},
    }
    cluster = {
        "kind": "ClusterConfiguration",
        "kubernetesVersion": version,  # Without a version, kubeadm asks the internet.
        "etcd": {"local": {"extraArgs": [{"name": "initial-cluster", "value": peers}]}},
        "apiServer": {"extraArgs": [{"name": "etcd-servers", "value": endpoints}]},
    }
    return "\n---\n".join(json.dumps({"apiVersion": "kubeadm.k8s.io/v1beta4"} | each) for each in (node, cluster))


def flags(root, pod):
    """Returns the flags of a static pod, with its paths moved below `root`."""
    manifest = (root / f"etc/kubernetes/manifests/{pod}.yaml").read_text()
    return [flag.replace("=/", f"={root}/") for flag in re.findall(r"^ +- (--.*)", manifest, re.MULTILINE)]


def generate(lab, directory, members):
    """Returns the flags of each member, and the API server's flags for its store. Each member gets a root directory."""
    first = next(iter(members))
    version = lab("exec", first, "kubeadm", "version", "--output=short").strip()
    phases = [*(("certs", name) for name in CERTIFICATES), ("etcd", "local"), ("control-plane", "apiserver")]
    for member in members:
        root = directory / member
        (root / ETCD_PKI).mkdir(parents=True)
        for file in (directory / first / ETCD_PKI).glob("ca.*"):
            shutil.copy(file, root / ETCD_PKI)
        (root / "kubeadm.yaml").write_text(configuration(version, member, members))
        for phase in phases:
            lab("exec", member, "kubeadm", "--rootfs", root, "init", "phase", *phase, "--config=/kubeadm.yaml")
    client = [flag for flag in flags(directory / first, "kube-apiserver") if flag.startswith("--etcd-")]
    return {member: flags(directory / member, "etcd") for member in members}, client
