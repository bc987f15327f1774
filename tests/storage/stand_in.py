"""Mount the stand-in for a parallel file system, which ``parallel_fs.c`` describes.

::

    python -m tests.storage.stand_in [--locks missing] [--links refused] PYTEST_ARGUMENTS...

runs tests with their temporary directories and their working directories on it.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple

SOURCE = Path(__file__).with_name("parallel_fs.c")
PROGRAM = SOURCE.parents[2] / "build" / "parallel_fs"


class Unavailable(Exception):
    """The stand-in cannot be built or mounted on this machine."""


class Call(NamedTuple):
    """A call to the metadata server. The path begins at the root of the file system."""

    kind: str
    process: int
    path: str


class StandIn:
    """A mounted stand-in. `hosts` has the mount point of each host."""

    def __init__(self, hosts, log):
        self.hosts, self._log = hosts, log

    def take_calls(self):
        """Return the metadata calls since the last time."""
        lines = (line.rstrip("\n").split(" ", 2) for line in self._log)
        return [Call(kind, int(process), path) for kind, process, path in lines]


@cache
def built():
    flags = subprocess.run("pkg-config --cflags --libs fuse3", shell=True, capture_output=True, text=True)
    if flags.returncode:
        raise Unavailable("it needs the headers of FUSE 3: apt-get install pkg-config libfuse3-dev fuse3")
    PROGRAM.parent.mkdir(exist_ok=True)
    draft = PROGRAM.with_suffix(f".{os.getpid()}")
    subprocess.run(["cc", "-O1", "-Wall", "-pthread", "-o", draft, SOURCE, *flags.stdout.split()], check=True)
    return draft.replace(PROGRAM)


@contextmanager
def mounted(*, hosts=1, delay_s=0.0, locks="local", links="symbolic"):
    """Yield a new `StandIn`. It needs root, or ``fusermount3``."""
    with tempfile.TemporaryDirectory(prefix="stand-in-") as name:
        home = Path(name).resolve()
        backing, log, points = home / "backing", home / "log", [home / f"host{host}" for host in range(hosts)]
        for directory in backing, *points:
            directory.mkdir()
        command = [built(), backing, log, str(round(delay_s * 1e6)), locks, links, *points]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        ) as server:
            if (answer := server.stdout.readline()) != b"mounted\n":
                raise Unavailable(answer.decode())
            with log.open(errors="surrogateescape") as lines:
                yield StandIn(points, lines)


def main():
    parser = argparse.ArgumentParser("python -m tests.storage.stand_in", allow_abbrev=False)
    parser.add_argument("--locks", choices=["local", "missing"], default="local")
    parser.add_argument("--links", choices=["symbolic", "refused"], default="symbolic")
    options, of_pytest = parser.parse_known_args()
    with mounted(delay_s=0.0001, locks=options.locks, links=options.links) as stand_in:
        (place,) = stand_in.hosts
        command = [sys.executable, "-m", "pytest", f"--basetemp={place}/tmp", *of_pytest]
        return subprocess.run(command, env=os.environ | {"TESTS_WORK_IN": str(place)}).returncode


if __name__ == "__main__":
    sys.exit(main())
