"""A load through a real `kube-apiserver`, which must be on the PATH. `tests/lab/install kubernetes` installs one."""

import contextlib
import http.client
import json
import queue
import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from cluster import Cluster
from harness.kubernetes import ApiServer
from harness.processes import kill
from load import Figures, Tally

CLIENTS = 16
CONFIG_MAP_BYTES = 2000
CONFIG_MAPS_PATH = "/api/v1/namespaces/kube-system/configmaps"


@contextlib.contextmanager
def running_api_server(cluster: Cluster) -> Iterator[ApiServer]:
    api = ApiServer(cluster.sandbox, [voter.url for voter in cluster.voters])
    # The aged objects under /registry are random bytes, which the API server could not decode.
    process = api.start("--etcd-prefix=/kubernetes")
    yield api
    kill(process)


def create_config_maps(cluster: Cluster, api: ApiServer, per_second: float, seconds: float) -> Figures:
    """Creates ConfigMaps with Poisson arrivals. `writes` counts revisions, so it includes the API server's own writes."""
    draws = random.Random(0)
    connections: queue.SimpleQueue[http.client.HTTPSConnection] = queue.SimpleQueue()
    for _ in range(CLIENTS):
        connections.put(api.connect())

    def create(body: str, began: float) -> tuple[float, bool]:
        """Returns the latency in seconds, and whether the request has succeeded."""
        connection = connections.get()
        try:
            connection.request("POST", CONFIG_MAPS_PATH, body, api.headers | {"Content-Type": "application/json"})
            response = connection.getresponse()
            response.read()
            return time.monotonic() - began, response.status == http.HTTPStatus.CREATED
        except (OSError, http.client.HTTPException):
            connection.close()
            return time.monotonic() - began, False
        finally:
            connections.put(connection)

    first_revision = cluster.revision()
    requests = []
    with ThreadPoolExecutor(CLIENTS) as pool:
        due = time.monotonic()
        end = due + seconds
        while due < end:
            data = {"noise": draws.randbytes(CONFIG_MAP_BYTES // 2).hex()}
            body = json.dumps({"metadata": {"generateName": "load-"}, "data": data})
            time.sleep(max(due - time.monotonic(), 0))
            requests.append(pool.submit(create, body, time.monotonic()))
            due += draws.expovariate(per_second)

    tally = Tally()
    for request in requests:
        latency_s, has_succeeded = request.result()
        tally.put_ms.append(latency_s * 1e3)
        tally.failed += not has_succeeded
    tally.writes = cluster.revision() - first_revision
    return tally.figures()
