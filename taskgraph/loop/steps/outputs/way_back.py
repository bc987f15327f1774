"""Take the files of a journal back to a boundary, and tell the user and the other ranks what has come of it."""

from __future__ import annotations

import fcntl
import json
import logging
import os
import shutil
import sys
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from taskgraph.loop.steps.outputs.journal import FileJournal
from taskgraph.loop.steps.outputs.places import JournalPlaces
from taskgraph.loop.steps.outputs.plan import LOST, UndoPlan
from taskgraph.loop.steps.outputs.records import LOOP, DamagedJournal

_SHOWN = 5

log = logging.getLogger(__name__)


class UndoOutcome(NamedTuple):
    """What an undo has done, by absolute paths.

    Attributes
    ----------
    is_complete
        Whether the journal was there and whole.
    stay, lost
        The files that were left on purpose, and those that it could not take back.
    ours, undone
        Those of the files that it has looked at which are the job's own, and those of them that have gone back.
    """

    is_complete: bool = False
    stay: Collection[str] = ()
    lost: Collection[str] = ()
    ours: Collection[str] = ()
    undone: Collection[str] = ()


def go_back(
    journal: FileJournal, segment: int, places: JournalPlaces, is_named: Callable[[str], bool], *, is_moved: bool
) -> tuple[UndoOutcome, str]:
    """Undo all since a boundary. Return the outcome, and what is wrong with the journal, if anything."""
    try:
        plan = journal.go_back(segment, places.starts(), is_named, is_moved=is_moved)
    except (DamagedJournal, OSError) as error:
        with suppress(OSError):  # they may have the only copy of what the code before the loop has removed
            for directory in (*places.starts(), journal.directory):
                shutil.move(directory, journal.attic.place(journal.root / directory.name))
        return UndoOutcome(), f"cannot be used: {error}. What it has kept is in {_shown(journal.attic.directory)}"
    _report(plan, journal)
    left = {str(journal.root / path): why for path, why in plan.left.items()}
    lost = [path for path, why in left.items() if why == LOST]
    ours = {str(journal.root / one.path): one.phase for one in plan.facts if one.kind == "ours"}
    undone = [path for path, phase in ours.items() if phase == LOOP]
    return UndoOutcome(True, list(left.keys() - lost), lost, list(ours), undone), ""


def go_back_early(journal: FileJournal, places: JournalPlaces, is_named: Callable[[str], bool]) -> None:
    """Undo all since the newest boundary, unless the job still runs. Ranks do this one after the other."""
    with suppress(DamagedJournal, OSError), (journal.directory / "lock").open("ab") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX, 1, 1)  # held only during an undo, and released by a death
        fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 0)
        if (segment := journal.newest()) is not None:
            _report(journal.go_back(segment, places.starts(), is_named, is_early=True), journal)


def mark_as_running(journal: FileJournal) -> None:
    """Keep a second start of the job from undoing early, as long as this process lives."""
    with suppress(OSError):
        lock = os.open(journal.directory / "lock", os.O_WRONLY | os.O_CREAT, 0o600)
        fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 0)


def publish(journal: FileJournal, launch: int, outcome: UndoOutcome) -> None:
    """Store an outcome for the other ranks of a launch."""
    with suppress(OSError):
        (journal.directory / f"leader.{launch:x}" / "outcome").write_text(json.dumps(outcome))


def published(journal: FileJournal, launch: int) -> UndoOutcome:
    """Return that outcome."""
    try:
        is_complete, *paths = json.loads((journal.directory / f"leader.{launch:x}" / "outcome").read_text())
    except (OSError, ValueError):
        return UndoOutcome()
    return UndoOutcome(is_complete, *map(frozenset, paths))


def _report(plan: UndoPlan, journal: FileJournal) -> None:
    steps = (one for one in plan.steps if one.kind not in ("mkdir", "rmdir") and one.offset >= 0)
    named = [one for one in steps if not plan.left.get(one.paths[-1])]  # the others are named below
    newest = {one.paths[-1]: one.kind for one in reversed(plan.steps)}
    gone = {path for path in newest if not os.path.lexists(journal.root / path)}
    passing = {path for path in gone if newest[path] == "removed"}  # such as the lock files of MPI-IO
    if undone := {one.paths[-1] for one in named if one.kind != "new" or one.path in gone} - passing:
        attic = journal.attic.directory
        kept = f"; what that took away is in {_shown(attic)} until the job writes it again" if attic.exists() else ""
        print(f"taskgraph: undid the later changes to {listed(undone)}{kept}", file=sys.stderr, flush=True)
    for why in dict.fromkeys(filter(None, plan.left.values())):
        paths = [path for path in plan.left if plan.left[path] == why]
        log.warning(
            "these files do not go back, and steps that run again may repeat in them: %s (%s)", listed(paths), why
        )


def listed(paths: Iterable[str]) -> str:
    """Return the first few of some paths, for a message."""
    names = sorted({_shown(path) for path in paths})
    return ", ".join(names[:_SHOWN]) + (f" and {len(names) - _SHOWN} more" if len(names) > _SHOWN else "")


def _shown(path: str | Path) -> str:
    return str(path).removeprefix(f"{os.getcwd()}/")
