"""Creates large Pods in an API server, and takes each through its life. `compare --rows Pods` runs this file.

The script plays the controller, the scheduler, the network plugin and the kubelet. A running Pod takes 10 to 20 KB.

Arguments: the API server's port on 127.0.0.1, its token, and the PEM of its CA.
"""

import http.client
import json
import random
import ssl
import sys
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

Json = dict[str, Any]

# A prime, so that the copies of one Pod are spread over all namespaces of the load.
PODS = 101
PATH = "/api/v1/namespaces/compare/pods"
# The load replaces this end of a name with the number of each copy.
PLACEHOLDER = "zzzzzzzz"
TEXT = """account address api audit auth backend batch billing bootstrap broker bucket cache catalog checkout client cluster
collector config connection consumer database deadline discovery endpoint event export feature fraud gateway grpc health host
identity index ingest interval inventory issuer kafka ledger level limit listener log metrics model notify oauth order partition
payment policy pool port prefix pricing producer profile proxy queue quota region registry replica report retry route sampler
schema search session shard shipping socket storage stream tenant threads timeout token topic trace upstream vault worker"""
WORDS = TEXT.split()
draw = random.Random(9)


def words(count: int, separator: str = "-") -> str:
    return separator.join(draw.sample(WORDS, count))


def digits(count: int) -> str:
    return f"{draw.getrandbits(4 * count):0{count}x}"


def variable() -> Json:
    name = words(draw.randint(2, 4), "_").upper()
    source = draw.choices(["value", "secretKeyRef", "configMapKeyRef", "fieldRef"], [14, 3, 2, 1])[0]
    if source == "value":
        url = f"https://{words(2)}.{words(1)}.svc.cluster.local:{draw.randint(1024, 9999)}/v1/{words(1)}"
        options = " ".join(f"-D{words(3, '.')}={draw.randint(1, 9999)}" for _ in range(3))
        values = ["true", str(draw.randint(1, 60000)), words(2), url, url, digits(32), options]
        return {"name": name, "value": draw.choice(values)}
    field = {"fieldPath": draw.choice(["metadata.name", "status.podIP", "spec.nodeName"])}
    return {"name": name, "valueFrom": {source: field if source == "fieldRef" else {"name": words(2), "key": words(2)}}}


def container(name: str, variables: int, volumes: list[Json], *, serves: bool) -> Json:
    made: Json = {
        "name": name,
        "image": f"registry.example/{words(2, '/')}:{draw.randint(1, 9)}.{draw.randint(0, 40)}-{digits(7)}",
        "args": [f"--{words(2)}={words(1)}" for _ in range(draw.randint(0, 5))],
        "env": [variable() for _ in range(variables)],
        "resources": {"requests": {"cpu": f"{draw.randint(1, 90)}0m", "memory": "256Mi"}, "limits": {"memory": "2Gi"}},
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}, "runAsUser": 1000},
        "volumeMounts": [{"name": volume["name"], "mountPath": f"/var/{volume['name']}"} for volume in draw.sample(volumes, 2)],
    }
    if serves:
        port = draw.randint(1024, 20000)
        made["ports"] = [{"name": "http", "containerPort": port}]
        made["readinessProbe"] = {"httpGet": {"path": "/ready", "port": port}}
    return made


def manifest(name: str) -> Json:
    """Returns the Pod of a service, with an init container and sidecars."""
    app = words(2)
    variables = draw.randint(6, 56)
    sources: list[Json] = [{"emptyDir": {}}, {"configMap": {"name": words(3)}}, {"secret": {"secretName": words(3)}}]
    volumes = [{"name": f"{words(2)}-{number}", **source} for number, source in enumerate(sources)]
    labels = {f"app.kubernetes.io/{label}": words(2) for label in ["name", "instance", "component", "part-of"]}
    annotations = {f"{words(1)}.example/{words(2)}": words(3) for _ in range(draw.randint(2, 8))}
    owner = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": f"{app}-{digits(10)}", "uid": digits(32), "controller": True}
    sidecars = [container(f"sidecar-{number}", variables // 3, volumes, serves=True) for number in range(draw.choice([1, 1, 2]))]
    annotations["checksum/config"] = digits(64)
    return {
        "metadata": {"name": name, "labels": labels, "annotations": annotations, "ownerReferences": [owner]},
        "spec": {
            "initContainers": [container("init", 2, volumes, serves=False)],
            "containers": [container(app, variables, volumes, serves=True), *sidecars],
            "volumes": volumes,
        },
    }


class Patch(NamedTuple):
    subresource: str
    author: str
    body: Json


class Life:
    """The changes of one Pod from its binding to a restart of its main container."""

    def __init__(self, spec: Json) -> None:
        self.spec = spec
        self.clock_s = time.time()
        self.inits = [self.waiting(init) for init in spec["initContainers"]]
        self.mains = [self.waiting(main) for main in spec["containers"]]

    def patches(self) -> Iterator[Patch]:
        ip = f"10.{draw.randint(0, 255)}.{draw.randint(0, 255)}.9"
        host = f"10.0.{draw.randint(0, 255)}.7"
        pending = self.conditions("PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", are_true=False)
        yield self.status(hostIP=host, hostIPs=[{"ip": host}], startTime=self.now(), conditions=pending)
        yield Patch("", "network", {"metadata": {"annotations": {"network.example/sandbox": digits(64), "network.example/ip": ip}}})

        for status, init in zip(self.inits, self.spec["initContainers"], strict=True):
            self.start(status, init)
            status.update(state=self.terminated(status, 0, "Completed"), started=False, ready=True)
        initialized = self.conditions("PodReadyToStartContainers", "Initialized", are_true=True)
        yield self.status(podIP=ip, podIPs=[{"ip": ip}], conditions=initialized)

        for status, main in zip(self.mains, self.spec["containers"], strict=True):
            self.start(status, main)
        yield self.status(phase="Running")
        yield self.readiness(is_ready=True)
        yield Patch("", "benchmark", {"metadata": {"labels": {"patched": digits(16)}}})

        yield self.readiness(is_ready=False)
        self.mains[0].update(lastState=self.terminated(self.mains[0], 137, "OOMKilled"), restartCount=1)
        self.start(self.mains[0], self.spec["containers"][0])
        yield self.status()
        yield self.readiness(is_ready=True)
        yield Patch("", "benchmark", {"metadata": {"labels": {"patched": digits(16)}}})

    def now(self) -> str:
        self.clock_s += draw.randint(1, 300)
        return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(self.clock_s))

    @staticmethod
    def waiting(spec: Json) -> Json:
        status = {"name": spec["name"], "image": spec["image"], "imageID": "", "volumeMounts": spec["volumeMounts"]}
        return status | {"ready": False, "started": False, "restartCount": 0, "state": {"waiting": {"reason": "PodInitializing"}}}

    def start(self, status: Json, spec: Json) -> None:
        status.update(state={"running": {"startedAt": self.now()}}, started=True, containerID=f"containerd://{digits(64)}")
        status.update(resources=spec["resources"], allocatedResources=spec["resources"]["requests"])
        status["imageID"] = status["imageID"] or f"{spec['image'].split(':')[0]}@sha256:{digits(64)}"

    def terminated(self, status: Json, exit_code: int, reason: str) -> Json:
        times = {"startedAt": status["state"]["running"]["startedAt"], "finishedAt": self.now()}
        return {"terminated": {"exitCode": exit_code, "reason": reason, "containerID": status["containerID"], **times}}

    def conditions(self, *kinds: str, are_true: bool) -> list[Json]:
        reason = None if are_true else "ContainersNotReady"
        message = None if are_true else f"containers with unready status: [{self.mains[0]['name']}]"
        common = {"status": str(are_true), "reason": reason, "message": message}
        return [{"type": kind, "lastTransitionTime": self.now(), **common} for kind in kinds]

    def status(self, **fields: object) -> Patch:
        return Patch("/status", "kubelet", {"status": {"initContainerStatuses": self.inits, "containerStatuses": self.mains, **fields}})

    def readiness(self, *, is_ready: bool) -> Patch:
        for status in self.mains if is_ready else self.mains[:1]:
            status["ready"] = is_ready
        return self.status(conditions=self.conditions("Ready", "ContainersReady", are_true=is_ready))


def main() -> None:
    port, token, ca_pem = sys.argv[1:]
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=ca_pem)
    connection = http.client.HTTPSConnection("127.0.0.1", int(port), timeout=60, context=context)

    def send(method: str, path: str, body: Json) -> None:
        content_type = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        connection.request(method, path, json.dumps(body), {"Authorization": f"Bearer {token}", "Content-Type": content_type})
        response = connection.getresponse()
        text = response.read().decode()
        if response.status not in (200, 201):
            raise RuntimeError(f"{method} {path} returned {response.status}: {text}")

    for number in range(PODS):
        name = f"workload-{number}-{PLACEHOLDER}"
        pod = manifest(name)
        send("POST", f"{PATH}?fieldManager=kube-controller-manager", pod)
        send("POST", f"{PATH}/{name}/binding", {"metadata": {"name": name}, "target": {"name": f"node-{digits(12)}"}})
        for patch in Life(pod["spec"]).patches():
            send("PATCH", f"{PATH}/{name}{patch.subresource}?fieldManager={patch.author}", patch.body)


if __name__ == "__main__":
    main()
