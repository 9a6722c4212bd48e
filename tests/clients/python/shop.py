"""An application that holds a lease, counts under a lock, and mirrors a prefix.

It uses the gRPC stubs of aetcd, whose simpler client lacks TLS. The argument is the directory of a QuorateUser's Secret.
gRPC takes one endpoint, whose DNS name may resolve to all members. Their certificates must then have that name.
"""

import asyncio
import json
import os
import signal
import sys
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import grpc
from aetcd import rpc

PREFIX = {"key": b"shop/", "range_end": b"shop0"}
LOCK_QUEUE = {"key": b"shop/lock/", "range_end": b"shop/lock0"}
COUNT_KEY = b"shop/count"
LEASE_SECONDS = 60
DEADLINE_SECONDS = 2
SERVICE_CONFIG = {
    # gRPC connects to every address of the DNS name, instead of only the first.
    "loadBalancingConfig": [{"round_robin": {}}],
    # gRPC avoids a cut-off member. Set HEALTH_SERVICE to "" for etcd, which lacks this service.
    "healthCheckConfig": {"serviceName": os.environ.get("HEALTH_SERVICE", "quorum")},
    # A call waits for a usable connection until its deadline.
    "methodConfig": [{"name": [{}], "waitForReady": True}],
}
OPTIONS = [
    ("grpc.service_config", json.dumps(SERVICE_CONFIG)),
    # Keepalives close the connection to a frozen member, also while a watch is idle.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 2_000),
    ("grpc.http2.ping_timeout_ms", 2_000),
    ("grpc.http2.max_pings_without_data", 0),
    # Despite its name, this limits a handshake with a frozen member. The default is 20 s.
    ("grpc.min_reconnect_backoff_ms", 2_000),
    # A list, or the events of one revision, can exceed the default limit of 4 MiB. -1 removes the limit.
    ("grpc.max_receive_message_length", -1),
]


async def main(secret: Path) -> None:
    tls = grpc.ssl_channel_credentials(*((secret / name).read_bytes() for name in ("ca.crt", "tls.key", "tls.crt")))
    target = (secret / "endpoint").read_text().removeprefix("https://")
    async with grpc.aio.secure_channel(target, tls, OPTIONS) as channel:
        shop = Shop(channel)
        lease = await retry("grant", partial(shop.grant, rpc.LeaseGrantRequest(TTL=LEASE_SECONDS)))
        tasks = asyncio.gather(shop.keep_alive(lease.ID), shop.work(lease.ID), shop.mirror())
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, tasks.cancel)
        with suppress(asyncio.CancelledError):
            await tasks
        # The lease's key would block the lock for a minute.
        await rpc.LeaseStub(channel).LeaseRevoke(rpc.LeaseRevokeRequest(ID=lease.ID), timeout=DEADLINE_SECONDS)


class Shop:
    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.range = partial(rpc.KVStub(channel).Range, timeout=DEADLINE_SECONDS)
        self.txn = partial(rpc.KVStub(channel).Txn, timeout=DEADLINE_SECONDS)
        self.grant = partial(rpc.LeaseStub(channel).LeaseGrant, timeout=DEADLINE_SECONDS)
        self.renewals = partial(rpc.LeaseStub(channel).LeaseKeepAlive, timeout=DEADLINE_SECONDS)
        self.watches = rpc.WatchStub(channel)
        # The mirror of the prefix, and its revision.
        self.values: dict[str, str] = {}
        self.revision = 0

    async def keep_alive(self, lease: int) -> None:
        async def renew() -> int:
            async for response in self.renewals([rpc.LeaseKeepAliveRequest(ID=lease)]):
                return int(response.TTL)
            raise EOFError("the stream has ended")

        while await retry("renew", renew) > 0:
            await asyncio.sleep(5)
        raise RuntimeError("the lease has expired")

    async def work(self, lease: int) -> None:
        key = LOCK_QUEUE["key"] + b"%x" % lease
        while True:
            is_holder = await retry("lock", partial(self.lock, key, lease))
            report("holding")
            report("counted", await self.count(is_holder))
            await asyncio.sleep(0.2)  # Your work goes here.
            report("releasing")
            # Unlike a plain delete, a delayed attempt of this transaction cannot release the next turn's lock.
            unlock = only_if(is_holder, request_delete_range={"key": key})
            await retry("unlock", partial(self.txn, unlock))

    async def lock(self, key: bytes, lease: int) -> rpc.Compare:
        """Waits until the key is the oldest, like the lock service that aetcd lacks. Returns the guard for writes."""
        is_missing = rpc.Compare(key=key, target="CREATE", create_revision=0)
        await self.txn(only_if(is_missing, request_put={"key": key, "lease": lease}))
        while True:
            queue = await self.range(rpc.RangeRequest(**LOCK_QUEUE, sort_target="CREATE", sort_order="ASCEND"))
            place = [kv.key for kv in queue.kvs].index(key)
            if place == 0:
                return rpc.Compare(key=key, target="CREATE", create_revision=queue.kvs[0].create_revision)
            async with aclosing(self.watch({"key": queue.kvs[place - 1].key}, queue.header.revision)) as events:
                await anext(events, None)

    async def count(self, is_holder: rpc.Compare) -> int:
        """Adds one to the counter, exactly once, and returns the new value."""
        read = await retry("read", partial(self.range, rpc.RangeRequest(key=COUNT_KEY)))
        counter = read.kvs[0] if read.kvs else rpc.KeyValue(value=b"0")
        value = int(counter.value) + 1
        # If the counter has changed under the lock, an earlier attempt was applied.
        is_unchanged = rpc.Compare(key=COUNT_KEY, target="MOD", mod_revision=counter.mod_revision)
        put_once = only_if(is_unchanged, request_put={"key": COUNT_KEY, "value": b"%d" % value})
        written = await retry("write", partial(self.txn, only_if(is_holder, request_txn=put_once)))
        if not written.succeeded:
            raise RuntimeError("the lock was lost")
        return value

    async def mirror(self) -> None:
        """Lists the prefix and follows its changes. Lists again if a compaction has removed the next change."""
        while True:
            listed = await retry("list", partial(self.range, rpc.RangeRequest(**PREFIX)))
            self.values = {kv.key.decode(): kv.value.decode(errors="replace") for kv in listed.kvs}
            self.revision = listed.header.revision
            await retry("watch", self.follow)

    async def follow(self) -> None:
        async for event in self.watch(PREFIX, self.revision):
            if event.type == rpc.Event.PUT:
                self.values[event.kv.key.decode()] = event.kv.value.decode(errors="replace")
            else:
                del self.values[event.kv.key.decode()]
            self.revision = event.kv.mod_revision
            report("mirror", self.revision, json.dumps(self.values))

    async def watch(self, keys: dict[str, bytes], revision: int) -> AsyncGenerator[rpc.Event, None]:
        """Yields the events after a revision. Ends if they were compacted, and fails on a cut-off member."""
        request = rpc.WatchRequest(create_request={**keys, "start_revision": revision + 1})
        stream = self.watches.Watch([request], metadata=[("hasleader", "true")])
        try:
            async for response in stream:
                if response.compact_revision:
                    return
                if response.canceled:
                    raise EOFError(response.cancel_reason)
                for event in response.events:
                    yield event
            raise EOFError("the stream has ended")
        finally:
            stream.cancel()


def only_if(condition: rpc.Compare, **operation: object) -> rpc.TxnRequest:
    return rpc.TxnRequest(compare=[condition], success=[operation])


async def retry(name: str, attempt: Callable[[], Awaitable[Any]]) -> Any:
    """Repeats a request until it succeeds. A failed write may still be applied, so it must be safe to apply twice."""
    began = time.monotonic()
    while True:
        try:
            response = await attempt()
            report("ok", name, round(1000 * (time.monotonic() - began)))
            return response
        except grpc.aio.AioRpcError as error:
            report("failed", name, error.code().name, error.details())
        except EOFError as error:
            report("failed", name, error)
        await asyncio.sleep(0.2)


def report(*words: object) -> None:
    print(time.time_ns() // 1_000_000, *words, flush=True)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
