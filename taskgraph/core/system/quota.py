"""Ask how much of the user's disk quota is left. The free space of a directory shows only the quota of a project."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from taskgraph.core.system.child_usage import CHILD_USAGE

LIMIT_S = 5.0
"""How long a quota server may take to answer."""

_ROW = re.compile(r"^\s*/\S*\s+(\d+)\*?\s+(\d+)\*?\s+(\d+)", re.MULTILINE)
"""A path, and in KiB the use, the soft limit and the hard limit. A long path is followed by a line break."""


def quota_left(directory: Path) -> int:
    """Return the bytes that the user may still write to a directory, as `quota` or Lustre's `lfs` reports them."""
    directory = directory.resolve()
    mount = next(path for path in (directory, *directory.parents) if os.path.ismount(path))
    for command in ("quota", "--show-mntpoint", "--hide-device", "-f"), ("lfs", "quota", "-q", "-u", str(os.getuid())):
        if shutil.which(command[0]) is None:
            continue
        with CHILD_USAGE.own_child(), suppress(OSError, subprocess.TimeoutExpired):
            report = subprocess.run([*command, mount], capture_output=True, text=True, timeout=LIMIT_S, check=False)
            if (left := left_in(report.stdout)) is not None:
                return left
    return sys.maxsize


def left_in(report: str) -> int | None:
    """Return the bytes below the lower limit in a report, or None if it has no limit."""
    if (row := _ROW.search(report)) is None:
        return None
    used, *limits = map(int, row.groups())
    return min((max(limit - used, 0) << 10 for limit in limits if limit), default=None)
