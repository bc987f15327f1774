"""Tell a host's own file systems from those of a server."""

from __future__ import annotations

import os
from functools import lru_cache
from pathlib import Path

from taskgraph.core.system.origin import own_work

_LOCAL = frozenset({"ext2", "ext3", "ext4", "xfs", "btrfs", "f2fs", "zfs", "tmpfs", "overlay"})


@lru_cache(1000)
def is_local(device: int) -> bool:
    """Return whether the file system with this `st_dev` is local, and so has this host's clock and cache."""
    number = f"{os.major(device)}:{os.minor(device)}"
    with own_work():
        mounts = [line.split() for line in Path("/proc/self/mountinfo").read_text(encoding="utf-8").splitlines()]
    return any(fields[2] == number and fields[fields.index("-") + 1] in _LOCAL for fields in mounts)
