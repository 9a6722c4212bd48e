"""Helpers for checks: conditions, polling, metrics, and a comparison of logs."""

import collections
import re
import threading

from harness.processes import wait_until

ENDING = threading.Event()  # set when the script has to stop


def until(seconds, what, probe, every=0.2):
    """Polls `probe` until it returns a true value, and ignores its errors until then."""
    return wait_until(what, probe, seconds, poll_seconds=every)


def parse_metrics(text):
    lines = (line.rpartition(" ") for line in text.splitlines() if line and line[0] != "#")
    return {name: float(value) for name, _, value in lines}


def total(metrics, name, **labels):
    """Returns the sum of all series of a metric with these labels."""
    wanted = [f'{label}="{value}"' for label, value in labels.items()]
    return sum(
        value
        for line, value in metrics.items()
        if line.partition("{")[0] == name and all(want in line for want in wanted)
    )


# Log lines that appear by chance on any server.
CHANCE = (
    # All parts of the control plane start at the same time.
    r'Failed to ensure lease exists, will retry" err="namespaces',
    r'while syncing ConfigMap .* namespaces .* not found',
    # A call reached its deadline while the server was down.
    r"DeadlineExceeded desc = latest balancer error: connection error",
    # A request was in flight when the leader was killed.
    r"etcdserver: (leader changed|no leader|request timed out)",
    r"http: Handler timeout|[Pp]ost-timeout activity",
    # A client of the API server disconnected while it received an event.
    r'watch\.go:\d+\] "Unhandled Error" err="http2: stream closed"',
)


def log_classes(path):
    """Counts errors and warnings, without the parts that differ between runs."""
    classes = collections.Counter()
    for line in path.read_text(errors="replace").splitlines():
        if any(re.search(pattern, line) for pattern in CHANCE):
            continue
        if found := re.match(r"([EWF])\d{4} \S+ +\d+ ([\w.]+):\d+\] (.*)", line):
            classes[" ".join([found[1], found[2], normalised(found[3])])] += 1
        elif found := re.match(r'\{"level":"(warn|error|fatal|panic)".*?"msg":"(.*?)".*', line):
            error = re.search(r'"error":"(.*?)"', line)
            classes[f"{found[1]} {found[2]} {normalised(error[1]) if error else ''}"] += 1
        elif re.match(r"panic:|fatal error:", line):
            classes[line[:120]] += 1
    return classes


def normalised(text):
    for pattern, instead in (
        (r'\\"', "'"),
        # A connection to a killed server ends in one of two ways.
        (r"read tcp [\d.:>-]+: read: connection reset by peer", "EOF"),
        (r"0x[0-9a-f]+|\b[0-9a-f]{8}-[0-9a-f-]{27}\b|\b[0-9a-f]{16,}\b", "HEX"),
        (r"\d+(\.\d+)*", "N"),
        (r'"/[^" ]*"|(?<=[ (=:])/[\w./:-]+', "PATH"),
        (r"(?:kill|bulk|rolls|leased|coredns)[\w.-]*", "NAME"),
        (r"&[\w.]+\{.*", "VALUE"),
        # The time of the last compaction decides which watches end after a kill.
        (r"(?<=all watchers from cacher )\S+", "NAME"),
    ):
        text = re.sub(pattern, instead, text)
    return text[:200]
