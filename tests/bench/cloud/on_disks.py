#!/usr/bin/env python3
"""Runs `compare --rows PodsReplacement` with each member on a modelled cloud volume of its own.

The command finds the mount points in the variable COMPARE_DISKS. The volumes have 10 GiB each, and their content takes memory.
Needs the same as `run.py`.
"""

import argparse
import os
import subprocess
import sys

from disks import MODELS, Disks
from harness.processes import Sandbox
from run import isolate


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("disk", choices=MODELS, help="the IOPS of each volume")
    parser.add_argument("command", nargs=argparse.REMAINDER, help="`compare` with its options")
    options = parser.parse_args()
    if not options.command:
        parser.error("name the command to run")

    isolate()
    with Sandbox() as sandbox:
        disks = Disks(sandbox)
        disks.cap(MODELS[options.disk])
        variables = os.environ | {"COMPARE_DISKS": os.pathsep.join(map(str, disks.roots))}
        exit_code = subprocess.run(options.command, env=variables, check=False).returncode
    sys.exit(exit_code)


if __name__ == "__main__":
    main()
