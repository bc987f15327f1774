"""Remove the directories of runs whose processes are all dead, including the keeper.

Such directories remain only in three cases: the kernel or a batch system killed all processes at once; one of several
hosts on a machine was lost as a whole; or a launcher was killed before there was a keeper.
"""

from __future__ import annotations

import contextlib
import logging
import re
import time
from collections.abc import Iterable
from itertools import groupby
from pathlib import Path

from taskgraph.core.engine.host.keeper_spec import KeeperSpec
from taskgraph.core.engine.host.roster import close_roster
from taskgraph.core.engine.host.start_cleanup import stale_notes
from taskgraph.core.system.files import read_process
from taskgraph.core.system.host_directory import HostDir, machine, remove_private
from taskgraph.core.system.listing import matching
from taskgraph.core.system.mpi_files import LeftFile
from taskgraph.core.system.processes import Process, alive
from taskgraph.core.system.user_directory import remove_if_empty, user_files

log = logging.getLogger(__name__)

_YOUNG_S = 60.0
_NAME = re.compile(r".+-[0-9a-zA-Z]{1,8}-(\d+|etcd)")


def remove_stale_runs(base: Path) -> list[Path]:
    """Remove the directories of this user's runs that have no live process. Return the removed paths.

    Parameters
    ----------
    base
        The directory that contains the user's directory. Files that another machine has created there are kept.
    """
    ours, removed = user_files(base), []
    for note, files in stale_notes(ours).items():
        remove_left_by_launcher(files)
        note.unlink(missing_ok=True)
        remove_if_empty(note.parent)
        removed.append(note)
    runs = (path for path in ours if _NAME.fullmatch(path.name))
    for _, group in groupby(runs, key=lambda path: path.with_name(path.name.rpartition("-")[0])):
        directories = list(group)
        if not any(map(in_use, directories)):
            for path in directories:
                remove_left_by_launcher(_left_by_launcher(path))
                remove_private(path)
                removed.append(path)
    return removed


def remove_dead_siblings(directory: HostDir) -> None:
    """Remove the directories of other hosts of the same run, on this machine, that have no live process."""
    for path in matching(directory.path.parent, f"{directory.run_prefix}[0-9]*"):
        if path != directory.path and not in_use(path):
            remove_private(path)


def remove_left_by_launcher(files: Iterable[LeftFile]) -> None:
    """Remove the files that a killed launcher left, unless they are gone or have been replaced."""
    for file in files:
        if file.remove():
            log.info("removed %s", file.path)


def _left_by_launcher(path: Path) -> set[LeftFile]:
    try:
        return {file for entry in close_roster(HostDir(path)) for file in entry.files}  # may have been closed already
    except (OSError, ValueError):  # this is the data directory of an etcd, or it is damaged
        return set()


def _supervisor(path: Path) -> Process | None:
    """Return the supervisor that may launch the job of this directory again."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        return KeeperSpec.decode(HostDir(path).spec.read_text(encoding="utf-8")).supervisor
    return None


def in_use(path: Path) -> bool:
    """Return True if a process of this directory is alive, or may be.

    These processes are its owner, its keeper, its sweeper, its supervisor, and the ranks that have not left.
    """
    owner = path / "owner"
    if not owner.exists():  # check this first, because the owner may write its file at any moment
        with contextlib.suppress(OSError):
            if time.time() - path.lstat().st_mtime < _YOUNG_S:
                return True
    with contextlib.suppress(OSError, IndexError):
        if owner.read_text(encoding="utf-8").split("\n", 1)[1] != machine():
            return True
    processes: list[Process | None] = [_supervisor(path)]
    files = (owner, path / "keeper", path / "sweeper", *matching(path, "ranks*/*"))
    processes += [read_process(file) for file in files if file.suffix != ".left"]
    return any(process is not None and alive(process) for process in processes)
