"""Choose the entry of the default folder for a script without ``checkpoint=``.

A run continues an entry that the same command has left, unless another run is using that. Otherwise it gets a new one,
which is named after its launch. The ranks choose before MPI has started, so they agree only through the file system.
"""

from __future__ import annotations

import glob
import os
import secrets
import sys
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from taskgraph.config import Config, array_task
from taskgraph.core.checkpoints.default_folder import COMMAND, DEFAULT_FOLDER, OWNER, FolderEntry, entries, folder
from taskgraph.core.checkpoints.heartbeat import find_live, first_heartbeat
from taskgraph.core.checkpoints.place import anchored
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.stored.command import command_of
from taskgraph.core.system import invocation
from taskgraph.core.system.driver_source import default_name
from taskgraph.core.system.file_use import FILE_USE
from taskgraph.core.system.host_answers import once_on_host
from taskgraph.core.system.host_directory import machine
from taskgraph.core.system.launcher import detect
from taskgraph.core.system.origin import own_work
from taskgraph.core.system.processes import Process, alive
from taskgraph.core.system.supervised import DIGITS, SupervisedAttempt
from taskgraph.errors import UsageError


def with_default_place(config: Config) -> Config:
    """Return the options of a job with the entry of its script as its ``checkpoint``, if it is to have one."""
    if not config.has_default_checkpoint:
        return config
    # Runs of `taskgraph chaos` are compared with each other, so none may continue another.
    if not invocation.script() or config.proof is not None:
        return replace(config, has_default_checkpoint=False)
    if DEFAULT_FOLDER.entry is None:
        with own_work():
            DEFAULT_FOLDER.entry = _choose(config)
        os.register_at_fork(after_in_child=DEFAULT_FOLDER.reset)
    place = anchored(os.path.relpath(DEFAULT_FOLDER.entry.path, folder().parent), str(folder().parent))
    return replace(config, checkpoint=place)


def entries_of_script() -> list[Path]:
    """Return the entries that runs of this script have made, with any command line."""
    return entries(f"{glob.escape(_stem())}-{'[0-9a-f]' * DIGITS}") if invocation.script() else []


def _stem() -> str:
    path = Path(invocation.script())
    return default_name(path.parent.name if path.stem == "__main__" else path.stem)


def _choose(config: Config) -> FolderEntry:
    attempt = SupervisedAttempt.of(config.supervised)
    launch = attempt.supervisor_id if attempt is not None else _launch_id()
    process = (attempt and attempt.supervisor()) or Process.current()
    DEFAULT_FOLDER.began = time.monotonic() - process.age_s()

    sources = dict(FILE_USE.sources().values())
    task = "" if config.array == "chain" else array_task(os.environ)
    command = invocation.digest((task, command_of(sources, invocation.inherited_environment())))
    owner = f"{launch} {process.pid} {process.start} {machine()}"
    new = FolderEntry(folder() / f"{_stem()}-{launch}", command, owner, f"{launch}.{attempt.number if attempt else 0}")
    if not os.path.isdir(folder()):
        return new
    may_take = attempt is None or not attempt.number  # a relaunch has the snapshots of its own run
    resume = "auto" if task else config.resume  # other entries belong to the array's other tasks
    path = once_on_host(("entry", command), lambda: _continued(new, resume, may_take=may_take))
    return new if path is None else new._replace(path=path, is_new=False)


def _launch_id() -> str:
    """Return an id that all ranks of a launch without a supervisor share. Without PMIx, other launches may too."""
    if detect(os.environ) is None:
        return secrets.token_hex(DIGITS)[:DIGITS]
    restarts = os.environ.get("SLURM_RESTART_COUNT")
    launch = os.environ.get("PMIX_NAMESPACE") or (invocation.batch_job_ids(os.environ), restarts, sys.orig_argv[1:])
    return invocation.digest(launch)[:DIGITS]


def _continued(new: FolderEntry, resume: str, *, may_take: bool) -> Path | None:
    """Return the existing entry that this launch has taken or now takes, or None."""
    existing = sorted(entries_of_script(), key=_written, reverse=True)
    same = [path for path in existing if (path / f"{COMMAND}{new.command}").exists()]
    if own := owned_by(new.owner.split()[0], existing):
        return own
    if not same and resume in ("changed", "require") and may_take:
        same = [path for path in existing if not _is_in_use(path, _owner_of(path)[1])]
        if len(same) > 1:
            names = ", ".join(invocation.shown(str(path)) for path in same)
            raise UsageError(f"resume={resume!r} could continue several jobs: pass one of {names} as checkpoint=")
    return next((path for path in same if may_take and _take(path, new.owner)), None)


def owned_by(launch: str, among: list[Path]) -> Path | None:
    """Return the entry that a launch has made or taken, if any."""
    return next((path for path in among if _owner_of(path)[1].startswith(f"{launch} ")), None)


def _written(path: Path) -> float:
    with suppress(OSError):
        return max((one.stat().st_mtime for one in path.glob("*/*/manifest")), default=0.0)
    return 0.0


def _owner_of(path: Path) -> tuple[int, str]:
    """Return how many launches have had an entry, and the text that names the last."""
    with suppress(OSError, ValueError):
        number = max(int(one.name.removeprefix(OWNER)) for one in path.glob(f"{OWNER}*"))
        return number, os.readlink(path / f"{OWNER}{number}")
    return 0, ""


def _take(path: Path, owner: str) -> bool:
    """Make this launch the owner of an entry unless it is in use. Return whether this or another rank has done so."""
    number, last = _owner_of(path)
    with suppress(OSError):  # another process was faster, or the entry's run has finished
        if not last.startswith(owner.split()[0]) and not _is_in_use(path, last):
            (path / f"{OWNER}{number + 1}").symlink_to(owner)
    return owned_by(owner.split()[0], [path]) is not None


def _is_in_use(path: Path, owner: str) -> bool:
    if owner.endswith(machine()) and alive(Process(*map(int, owner.split()[1:3]))):
        return True
    stores = (
        CheckpointStore(str(path), job, patience_s=0) for job in {one.parent.name for one in path.glob("*/live.*")}
    )
    return any(find_live(store, first_heartbeat("", alone=True), is_quiet=True).lives for store in stores)
