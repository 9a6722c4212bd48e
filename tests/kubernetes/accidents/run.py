#!/usr/bin/env python3
"""Undoes seeded accidents on a real kube-apiserver and kube-controller-manager, and asks the API server for the result.

Needs both, kubectl, helm and openssl on the PATH, and no root. A seed fixes the story, but not the timing of controllers.
"""

import argparse
import collections
import concurrent.futures
import contextlib
import os
import shlex
import shutil
import signal
import sys
import tempfile
import textwrap
import time
from pathlib import Path

from administrator import Administrator, Outcome, first_command, is_undo
from harness.processes import ENDING, Failed
from incident import Incident
from oracle import Fault, Oracle
from plane import Plane
from story import Story, draw
from world import World

SHOWN_LINES_MAX = 40
SHOWN_COLUMNS_MAX = 600
SHOWN_SUBJECTS_MAX = 4


def excerpt(text: str) -> list[str]:
    lines = [f"  {line[:SHOWN_COLUMNS_MAX]}" for line in text.splitlines()]
    if len(lines) > SHOWN_LINES_MAX:
        half = SHOWN_LINES_MAX // 2
        lines[half:-half] = [f"  ... {len(lines) - SHOWN_LINES_MAX} more lines"]
    return lines


def describe(administrator: Administrator, faults: list[Fault]) -> str:
    subjects = collections.defaultdict(list)
    for fault in faults:
        subjects[fault.claim].append(fault.subject)
    lines = [f"FAULT {claim} ({len(each)}): {' '.join(each[:SHOWN_SUBJECTS_MAX])}" for claim, each in subjects.items()]
    incident = administrator.incident
    lines.append(f"# revisions {incident.last_good_revision + 1} to {incident.ended.revision} lost {len(incident.lost)} objects")
    lines += [f"# {count} may stay missing: {why}" for why, count in collections.Counter(incident.unsafe.values()).items()]
    for entry in administrator.transcript:
        if isinstance(entry, Outcome):
            typed = textwrap.shorten(shlex.join(entry.command), SHOWN_COLUMNS_MAX) + (" --yes" if is_undo(entry.command) else "")
            lines += [f"$ {typed}", *excerpt(entry.stdout), *excerpt(entry.stderr), f"  [exit code {entry.code}]"]
        else:
            lines.append(f"# {entry}")
    return "".join(f"    {line}\n" for line in lines)


class Worker:
    """Runs stories one after the other, on one control plane for as long as that plane fits and works."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.resources = contextlib.ExitStack()
        self.plane: Plane | None = None

    def prepare_plane(self, story: Story) -> Plane:
        if self.plane and bool(self.plane.keys) == story.encrypted:
            self.plane.reset()
            return self.plane
        self.resources.close()
        self.plane = self.resources.enter_context(Plane(self.options.quorate, self.options.store or self.options.quorate))
        self.plane.start(story.encrypted)
        return self.plane

    def passes(self, story: Story) -> bool:
        plane = self.prepare_plane(story)
        started = time.monotonic()
        with tempfile.TemporaryDirectory(dir=plane.directory) as directory:
            incident = Incident(World(plane, story), Path(directory))
            administrator = Administrator(incident)
            try:
                incident.play()
                administrator.follow(first_command(incident))
                faults = Oracle(administrator).judge()
                if plane.exits():
                    raise Failed("a process has exited")
            except Failed as error:
                claim = "the undo broke off" if administrator.outcomes else "the story could not be set up"
                faults = [Fault(claim, subject) for subject in (str(error), *plane.exits())]
                self.plane = None
            finally:
                plane.stop("archiver")
        headline = f"seed {story.seed} {'FAILED' if faults else 'passed'} in {time.monotonic() - started:.0f} s: {story}\n"
        print(headline + (describe(administrator, faults) if faults or self.options.verbose else ""), end="", flush=True)
        return not faults

    def drain(self, stories: collections.deque[Story], from_end: bool) -> list[int]:
        """Returns the seeds that have failed."""
        failed: list[int] = []
        with self.resources:
            while True:
                try:
                    story = stories.pop() if from_end else stories.popleft()
                except IndexError:
                    return failed
                if not self.passes(story):
                    failed.append(story.seed)


def binary(name: str) -> str:
    if path := shutil.which(name):
        return os.path.abspath(path)
    raise argparse.ArgumentTypeError(f"{name} is not executable")


def seeds(text: str) -> list[int]:
    ranges = [part.split("-") for part in text.split(",")]
    return sorted({seed for bounds in ranges for seed in range(int(bounds[0]), int(bounds[-1]) + 1)})


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("quorate", type=binary, help="the binary of the commands and of the archiver")
    parser.add_argument("--store", type=binary, help="the binary of the store, Quorate or etcd (default: the same)")
    parser.add_argument("--seeds", type=seeds, default="1-100", help="such as 7 or 1-20,31 (default: %(default)s)")
    parser.add_argument("--planes", type=int, default=3, help="control planes that run at once (default: %(default)s)")
    parser.add_argument("--released", action="store_true", help="begin only with commands that release 0.4 knows")
    parser.add_argument("--list", action="store_true", help="print the stories, and run nothing")
    parser.add_argument("--verbose", action="store_true", help="also print the commands of seeds that pass")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    stories = [draw(seed, options.released) for seed in options.seeds]
    if options.list:
        print("\n".join(f"seed {story.seed}: {story}" for story in stories))
        return

    # A change of encryption needs a new control plane. So the workers take the sorted stories from both ends.
    queue = collections.deque(sorted(stories, key=lambda story: story.encrypted))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    started = time.monotonic()
    with concurrent.futures.ThreadPoolExecutor(options.planes) as pool:
        try:
            workers = [pool.submit(Worker(options).drain, queue, number % 2 == 1) for number in range(options.planes)]
            failed = sorted(seed for worker in concurrent.futures.as_completed(workers) for seed in worker.result())
        finally:
            ENDING.set()
    duration = f"{time.monotonic() - started:.0f} s, with {sum(os.times()[:4]):.0f} s of CPU time"
    print(f"{len(stories) - len(failed)} of {len(stories)} seeds passed in {duration}")
    if failed:
        sys.exit(f"repeat the failures with --seeds {','.join(map(str, failed))}")


if __name__ == "__main__":
    main()
