"""Tests with the Python client aetcd, which uses asyncio and grpcio.

../driver.py runs this program, and describes the lines that the program prints for it.

aetcd does not resume a watch after a lost connection: the iterator ends with an error. So its users watch again from
the revision after the last event, as `resumed` does here.
"""

import asyncio
import hashlib
import io
import logging
import sys
import time

import aetcd

WAIT_SECONDS_MAX = 30


class Suite:
    def __init__(self, endpoint):
        host, _, port = endpoint.rpartition(":")
        self.address = {"host": host, "port": int(port), "timeout": WAIT_SECONDS_MAX}
        self.client = self.connect()

    def connect(self):
        # By default grpc waits longer after each failed connection.
        options = {"grpc.max_reconnect_backoff_ms": 200, "grpc.initial_reconnect_backoff_ms": 50}
        return aetcd.Client(options=options, **self.address)

    async def restart(self):
        """Has the driver kill and restart the server, and waits until it serves."""
        print("RESTART", flush=True)
        line = await asyncio.get_running_loop().run_in_executor(None, sys.stdin.readline)
        equal("the driver's answer", line, "RESTARTED\n")


def check(holds, text):
    if not holds:
        raise AssertionError(text)


def equal(what, got, want):
    check(got == want, f"{what}: got {got!r}, want {want!r}")


async def within(awaitable):
    return await asyncio.wait_for(awaitable, WAIT_SECONDS_MAX)


async def refused(awaitable, error, part):
    """Fails unless the call raises this error with this part in its text."""
    try:
        await awaitable
    except error as refusal:
        check(part in str(refusal), f"the text is {str(refusal)!r}")
        return refusal
    raise AssertionError(f"not refused: {part}")


async def take(watch, wanted):
    """Waits for a number of events."""
    events = []

    async def receive():
        async for event in watch:
            events.append(event)
            if len(events) == wanted:
                return

    await within(receive())
    return events


def describe(event):
    return (event.kind, event.kv.key, event.kv.value, event.kv.mod_revision)


async def put_and_get(suite):
    client = suite.client
    first = await client.put(b"kv/a", b"1")
    second = await client.put(b"kv/a", b"2", prev_kv=True)
    equal("the value before", second.prev_kv.value, b"1")
    equal("the revision", second.header.revision, first.header.revision + 1)
    got = await client.get(b"kv/a")
    seen = (got.value, got.create_revision, got.mod_revision, got.version)
    equal("the key", seen, (b"2", first.header.revision, second.header.revision, 2))
    equal("a serializable read", (await client.get(b"kv/a", serializable=True)).value, b"2")
    equal("no key", await client.get(b"kv/none"), None)
    binary = bytes(range(256)) * 64
    await client.put(b"kv/\x00\xff", binary)
    equal("any bytes", (await client.get(b"kv/\x00\xff")).value, binary)


async def ranges(suite):
    client = suite.client
    for value, key in enumerate([b"c", b"a", b"d", b"b"]):
        await client.put(b"range/" + key, str(value).encode())

    def names(answer):
        return b"".join(kv.key[-1:] for kv in answer)

    equal("by key", names(await client.get_prefix(b"range/")), b"abcd")
    descending = await client.get_prefix(b"range/", sort_order="descend")
    equal("descending", names(descending), b"dcba")
    by_value = await client.get_prefix(b"range/", sort_order="ascend", sort_target="value")
    equal("by value", names(by_value), b"cadb")
    equal("a range", names(await client.get_range(b"range/b", b"range/d")), b"bc")
    keys = await client.get_prefix(b"range/", keys_only=True)
    equal("keys only", [kv.value for kv in keys], [b""] * 4)


async def deletes(suite):
    client = suite.client
    for key in [b"delete/a", b"delete/b", b"delete/c"]:
        await client.put(key, key)
    one = await client.delete(b"delete/a", prev_kv=True)
    equal("what was deleted", one.prev_kv.value, b"delete/a")
    equal("nothing to delete", await client.delete(b"delete/a"), None)
    rest = await client.delete_prefix(b"delete/", prev_kv=True)
    equal("deleted", (rest.deleted, rest[1].value), (2, b"delete/c"))
    equal("left", len(await client.get_prefix(b"delete/")), 0)


async def transactions(suite):
    client, txn = suite.client, suite.client.transactions
    await client.put(b"txn/a", b"old")

    async def swap():
        return await client.transaction(
            compare=[txn.value(b"txn/a") == b"old", txn.version(b"txn/a") > 0],
            success=[
                txn.put(b"txn/a", b"new"),
                txn.txn(
                    compare=[txn.create(b"txn/b") == 0],
                    success=[txn.put(b"txn/b", b"nested")],
                    failure=[],
                ),
                txn.get(b"txn/", range_end=b"txn0"),
            ],
            failure=[txn.get(b"txn/a"), txn.delete(b"txn/b")],
        )

    done, answers = await swap()
    check(done, "the compares hold")
    check(answers[1].response_txn.succeeded, "the nested compare holds")
    equal("seen inside", [value for value, _ in answers[2]], [b"new", b"nested"])
    equal("one revision", len({kv.mod_revision for _, kv in answers[2]}), 1)
    done, answers = await swap()
    check(not done, "the compares hold no more")
    equal("the other branch", answers[0][0][0], b"new")
    equal("deleted by it", answers[1].response_delete_range.deleted, 1)


async def compare_and_swap(suite):
    client, txn = suite.client, suite.client.transactions
    await client.put(b"cas", b"")

    async def append():
        while True:
            got = await client.get(b"cas")
            done, _ = await client.transaction(
                compare=[txn.mod(b"cas") == got.mod_revision],
                success=[txn.put(b"cas", got.value + b"x")],
                failure=[],
            )
            if done:
                return

    await within(asyncio.gather(*[append() for _ in range(50)]))
    got = await client.get(b"cas")
    equal("updates", (len(got.value), got.version), (50, 51))


async def errors(suite):
    client = suite.client
    invalid = aetcd.InvalidArgumentError
    await refused(client.put(b"", b"x"), invalid, "key is not provided")
    await refused(client.put(b"x", b"x", lease=987654321), aetcd.ClientError, "requested lease not found")
    await refused(client.put(b"x", b"x" * 1700 * 1024), invalid, "request is too large")
    compare = [client.transactions.version(b"x") == 0]
    puts = [client.transactions.put(b"x", b"1"), client.transactions.put(b"x", b"2")]
    await refused(client.transaction(compare, puts, []), invalid, "duplicate key given in txn request")


async def watch_events(suite):
    client, txn = suite.client, suite.client.transactions
    watch = await client.watch_prefix(b"watch/", prev_kv=True)
    await client.put(b"watch/a", b"1")
    await client.put(b"watch/a", b"2")
    await client.delete(b"watch/a")
    puts = [txn.put(b"watch/b", b"3"), txn.put(b"watch/c", b"4")]
    await client.transaction(compare=[], success=puts, failure=[])
    events = await take(watch, 5)
    seen = [(e.kind, e.kv.key, e.kv.value, e.prev_kv and e.prev_kv.value) for e in events]
    # The client returns an empty key-value for a missing key.
    want = [
        ("PUT", b"watch/a", b"1", b""),
        ("PUT", b"watch/a", b"2", b"1"),
        ("DELETE", b"watch/a", b"", b"2"),
        ("PUT", b"watch/b", b"3", b""),
        ("PUT", b"watch/c", b"4", b""),
    ]
    equal("events", seen, want)
    equal("one revision", events[3].kv.mod_revision, events[4].kv.mod_revision)
    await watch.cancel()


async def watch_filters(suite):
    client = suite.client
    puts = await client.watch(b"filter", kind=aetcd.EventKind.PUT)
    deletes_ = await client.watch(b"filter", kind=aetcd.EventKind.DELETE)
    first = await client.put(b"filter", b"1")
    await client.delete(b"filter")
    await client.put(b"filter", b"2")
    equal("puts", [event.kv.value for event in await take(puts, 2)], [b"1", b"2"])
    equal("a delete", (await take(deletes_, 1))[0].kv.mod_revision, first.header.revision + 1)
    past = await client.watch(b"filter", start_revision=first.header.revision)
    equal("from the past", [e.kind for e in await take(past, 3)], ["PUT", "DELETE", "PUT"])
    for watch in (puts, deletes_, past):
        await watch.cancel()


async def watch_compacted(suite):
    client = suite.client
    await client.put(b"compacted", b"1")
    put = await client.put(b"compacted", b"2")
    await client.compact(put.header.revision)
    # The server creates the watch first, and then cancels it with the reason.
    watch = await client.watch(b"compacted", start_revision=1)
    refusal = await refused(take(watch, 1), aetcd.RevisionCompactedError, "compacted")
    equal("the revision left", refusal.compacted_revision, put.header.revision)
    await watch.cancel()


async def lease_info(suite):
    client = suite.client
    equal("the smallest time to live", (await client.lease(1)).ttl, 2)
    lease = await client.lease(100)
    equal("time to live", lease.ttl, 100)
    for key in [b"lease/b", b"lease/a"]:
        await client.put(key, b"x", lease=lease)
    info = await client.get_lease_info(lease.id)
    equal("granted", info.grantedTTL, 100)
    check(50 < info.TTL <= 100, f"left: {info.TTL}")
    equal("keys", sorted(info.keys), [b"lease/a", b"lease/b"])
    equal("renewed to", (await lease.refresh()).TTL, 100)
    chosen = await client.lease(60, lease_id=4711)
    equal("the chosen id", chosen.id, 4711)
    await refused(client.lease(60, lease_id=4711), aetcd.DuplicateLeaseError, "")
    await chosen.revoke()


async def lease_revoke(suite):
    client = suite.client
    lease = await client.lease(100)
    for key in [b"revoke/a", b"revoke/b", b"revoke/c"]:
        await client.put(key, b"x", lease=lease)
    # A put without the lease detaches the key.
    put = await client.put(b"revoke/c", b"y")
    await lease.revoke()
    equal("left", [kv.key for kv in await client.get_prefix(b"revoke/")], [b"revoke/c"])
    watch = await client.watch_prefix(b"revoke/", start_revision=put.header.revision + 1)
    events = await take(watch, 2)
    equal("one revision", events[0].kv.mod_revision, events[1].kv.mod_revision)
    await watch.cancel()
    await refused(lease.revoke(), aetcd.ClientError, "requested lease not found")
    equal("kept alive after all", (await lease.refresh()).TTL, 0)
    equal("time to live of what is gone", await lease.remaining_ttl(), -1)


async def lease_expiry(suite):
    client = suite.client
    kept = await client.lease(2)
    granted = time.monotonic()
    left = await client.lease(2)
    await client.put(b"expiry/kept", b"x", lease=kept)
    put = await client.put(b"expiry/left", b"x", lease=left)
    keeping = asyncio.create_task(keep_alive(kept, granted + 5, 0.5))
    watch = await client.watch_prefix(b"expiry/", start_revision=put.header.revision + 1)
    event = (await take(watch, 1))[0]
    equal("the expired key", (event.kind, event.kv.key), ("DELETE", b"expiry/left"))
    check(time.monotonic() - granted >= 2, "it expired early")
    await watch.cancel()
    check(await within(keeping) >= 4, "it was kept alive")
    check(await client.get(b"expiry/kept") is not None, "the kept key is there")


async def keep_alive(lease, until_time, seconds):
    """Renews a lease at an interval, and returns the number of renewals."""
    renewed = 0
    while time.monotonic() < until_time:
        answer = await lease.refresh()
        check(answer.TTL > 0, "the lease is gone")
        renewed += 1
        await asyncio.sleep(seconds)
    return renewed


async def lease_through_restart(suite):
    client = suite.client
    kept, idle = await client.lease(5), await client.lease(600)
    await client.put(b"alive/kept", b"x", lease=kept)
    await client.put(b"alive/idle", b"x", lease=idle)
    await suite.restart()
    await until_served(client)
    await keep_alive(kept, time.monotonic() + 6, 1)
    equal("keys", len(await client.get_prefix(b"alive/")), 2)
    info = await client.get_lease_info(idle.id)
    equal("the idle lease", (info.grantedTTL, list(info.keys)), (600, [b"alive/idle"]))
    check(info.TTL > 500, f"left: {info.TTL}")
    await idle.revoke()
    equal("the key of the revoked", await client.get(b"alive/idle"), None)


async def until_served(client):
    """Repeats a call after a restart: the first call may fail on the old connection."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while True:
        try:
            return await client.status()
        except aetcd.ClientError:
            check(time.monotonic() < deadline, "the server does not answer")
            await asyncio.sleep(0.02)


async def locks(suite):
    client, holders, rounds = suite.client, [], 0

    async def worker():
        nonlocal rounds
        for _ in range(5):
            lock = client.lock(b"lock", ttl=20)
            check(await lock.acquire(timeout=WAIT_SECONDS_MAX), "the lock was not to be had")
            holders.append(lock)
            equal("holders", len(holders), 1)
            check(await lock.is_acquired(), "the holder holds it")
            rounds += 1
            holders.pop()
            check(await lock.release(), "the holder may release it")

    await within(asyncio.gather(*[worker() for _ in range(4)]))
    equal("rounds", rounds, 20)
    dying = client.lock(b"lock", ttl=2)
    await dying.acquire()
    async with client.lock(b"lock", ttl=20) as lock:
        check(await lock.is_acquired(), "it is free when the lease of its holder expired")


async def maintenance(suite):
    client = suite.client
    status = await client.status()
    check(status.version and status.db_size > 0, f"status {status.version} {status.db_size}")
    members = [member async for member in client.members()]
    equal("members", len(members), 1)
    equal("alarms", [alarm async for alarm in client.list_alarms()], [])
    await client.defragment()
    await client.put(b"snapshot/key", b"")
    image = io.BytesIO()
    await client.snapshot(image)
    body, trailer = image.getvalue()[:-32], image.getvalue()[-32:]
    equal("the trailer", hashlib.sha256(body).digest(), trailer)
    check(b"snapshot/key" in body, "a key is in the snapshot")


CLAIMS = {
    "a get returns the value and revisions of a put": put_and_get,
    "ranges are sorted and cut": ranges,
    "a delete returns the deleted keys only": deletes,
    "a transaction runs one branch at one revision": transactions,
    "fifty tasks compare and swap without lost updates": compare_and_swap,
    "errors become the client's exceptions with etcd's texts": errors,
    "a watch reports changes with previous values": watch_events,
    "filters work, also for past events": watch_filters,
    "a watch from a compacted revision reports the compaction": watch_compacted,
    "a lease reports its remaining time and its keys": lease_info,
    "revoking a lease deletes its keys only": lease_revoke,
    "a lease expires after its TTL unless it is renewed": lease_expiry,
    "a renewed lease survives a restart": lease_through_restart,
    "one client holds a lock until its lease expires": locks,
    "the maintenance service answers": maintenance,
}


async def main():
    # The client logs each lost connection, which this program causes on purpose.
    logging.disable(logging.CRITICAL)
    suite = Suite(sys.argv[-1])
    for claim, test in CLAIMS.items():
        print("running:", claim, file=sys.stderr, flush=True)
        await asyncio.wait_for(test(suite), 2 * WAIT_SECONDS_MAX)
        print("ok", claim, flush=True)
    await suite.client.close()
    print("DONE", flush=True)


if __name__ == "__main__":
    asyncio.run(main())
