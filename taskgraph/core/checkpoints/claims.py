"""Let different computations that run at the same time under one name take different numbers.

A job that has no checkpoint yet does not show what it computes. So each run first creates ``<url>/.claim.<job>``, which
names its program, and removes that file at its end. A claim is only a hint: the heartbeat keeps two runs out of one
job. Object stores cannot create a file exclusively, and have no claims.
"""

from __future__ import annotations

import os
import time
import zlib
from collections.abc import Sequence
from contextlib import suppress

from taskgraph.config import Config
from taskgraph.core.checkpoints.heartbeat import find_live, first_heartbeat, refuse_second_run
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.system.driver_source import arguments_of

_STARTING_S = 60.0
"""For how long a claim counts before its run has a heartbeat."""


def claim(store: CheckpointStore, command: Sequence[str], program: str) -> bool:
    """Claim a job, given the words of the command and a digest of the program. False: another program runs there."""
    text = f"{_digest(command)} {program}"
    with suppress(OSError):
        if store.files.is_local and not _create(store, text):
            if _holder(store) != text and _is_alive(store):
                return False
            release(store)
            return _create(store, text)
    return True


def release(store: CheckpointStore) -> None:
    """Remove the claim of a job."""
    with suppress(OSError):
        if store.files.is_local:
            os.remove(_path(store))


def refuse_same_command(config: Config, command: Sequence[str]) -> None:
    """Raise `UsageError` if a job is running, unless its command has other arguments and may be another trial."""
    assert config.checkpoint is not None
    store = CheckpointStore(config.checkpoint, config.name, patience_s=0)
    if not store.files.is_local or _holder(store).partition(" ")[0] in ("", _digest(command)):
        refuse_second_run(config)


def _create(store: CheckpointStore, text: str) -> bool:
    os.makedirs(store.files.parent, exist_ok=True)
    with suppress(FileExistsError), open(_path(store), "x") as file:
        return bool(file.write(text))
    return False


def _holder(store: CheckpointStore) -> str:
    with suppress(OSError):
        return store.files.read(_path(store), 100).decode(errors="replace")
    return ""


def _is_alive(store: CheckpointStore) -> bool:
    if store.runs.heartbeats():
        return find_live(store, first_heartbeat("", alone=True)).lives is not None
    return not store.names() and time.time() - os.path.getmtime(_path(store)) < _STARTING_S


def _path(store: CheckpointStore) -> str:
    return f"{store.files.parent}/.claim.{store.job}"


def _digest(command: Sequence[str]) -> str:
    return f"{zlib.crc32(ascii(list(arguments_of(command))).encode()):08x}"
