"""The scenario of suite.py for `kubectl quorate history`, `undelete` and `revert`."""

import json
from typing import Any

from continuous import keys
from kube import check, get, until
from plugin import quorate, show
from security import ctl, refused

NAME = "oops"
PREFIX = "orders/"
# No shell and no kubelet may expand this key on its way into a pod.
ODD = f"{PREFIX}$(a) b"


def stored() -> dict[str, str]:
    lines = ctl(NAME, "get", "--prefix", PREFIX).splitlines()
    return dict(zip(lines[::2], lines[1::2], strict=True))


def delete_all() -> int:
    """Deletes the prefix, and waits until `history` lists that burst. Returns its revision."""
    check(ctl(NAME, "del", "--prefix", PREFIX) == "3", "the mistake has not deleted three keys")
    revision: int = keys(NAME)[1]

    def listed() -> list[Any]:
        bursts = json.loads(quorate("history", NAME, "--bursts", "--min-deletes=3", "-o", "json"))["bursts"]
        return [burst for burst in bursts if burst["to_revision"] == revision]

    until(60, f"history lists the burst at revision {revision}", listed)
    return revision


def writes(words: str, expected: dict[str, str], task: str, *arguments: str) -> None:
    output = show(quorate(task, NAME, *arguments))
    check(words in output, f"{task} has not printed {words!r}")
    check(stored() == expected, f"after {task}, the cluster has {stored()}, not {expected}")


class MistakeScenarios:
    def plugin_undo(self: Any) -> None:
        """With TLS and users, history finds a deleted prefix. undelete and revert work from the cluster and the archive."""
        with self.saved_cluster(NAME, replicas=1):
            until(180, "the archive has begun", lambda: (get("qbs", NAME).get("status", {}).get("continuous") or {}).get("toRevision"))
            first = {ODD: "placed", f"{PREFIX}2": "placed", f"{PREFIX}3": "placed"}
            for key, value in first.items():
                ctl(NAME, "put", key, value)
            mistake = delete_all()
            check(f": {PREFIX} (3)" in show(quorate("history", NAME, "--bursts", "--min-deletes=3")), "the burst lacks its prefix")
            writes("3 to restore", {}, "undelete", "--prefix", PREFIX)
            writes("3 restored", first, "undelete", "--prefix", PREFIX, "--yes")

            # After a compaction, only the archive has the newer value.
            ctl(NAME, "put", ODD, "paid")
            second = first | {ODD: "paid"}
            ctl(NAME, "compaction", str(delete_all()))
            refused("--source", quorate, "undelete", NAME, "--prefix", PREFIX, "--yes")
            writes("3 restored", second, "undelete", "--prefix", PREFIX, "--source=archive", "--yes")

            good = keys(NAME)[1]
            ctl(NAME, "put", ODD, "wrong")
            writes("1 reverted", second, "revert", ODD, f"--to-revision={good}", "--yes")
            writes("1 reverted", first, "revert", f"--prefix={PREFIX}", f"--to-revision={mistake - 1}", "--source=archive", "--yes")
