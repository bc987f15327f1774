"""Let one rank take the files of a journal back to a boundary, and tell the others what has come of it."""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import BinaryIO, NamedTuple

from taskgraph.errors import UsageError
from taskgraph.loops.outputs import reasons
from taskgraph.loops.outputs.journal import NO_ROOM, Destination, FileJournal
from taskgraph.loops.outputs.places import JournalPlaces
from taskgraph.loops.outputs.records import LOOP, DamagedJournal
from taskgraph.loops.outputs.report import describe_undo, shown
from taskgraph.notices import say

EARLY_S = 600.0
"""The other ranks wait so long for the one that undoes for `taskgraph.resuming`."""
_NAP_S = 0.02
_RUNS, _UNDOES = 0, 1  # the bytes of the lock file


class UndoOutcome(NamedTuple):
    """What an undo has done, by absolute paths.

    Attributes
    ----------
    is_complete
        Whether the journal was there, and could be used.
    left
        The files that have not gone back, with the reasons. An empty reason says that nothing is amiss.
    ours, undone
        Those of the files that it has looked at which are the job's own, and those of them that have gone back.
    of_threads
        As in `UndoPlan`.
    salvaged
        The files of others, or of the steps, whose old bytes are only in the stash.
    """

    is_complete: bool = False
    left: dict[str, str] = {}  # noqa: RUF012 - nobody changes it
    ours: Collection[str] = ()
    undone: Collection[str] = ()
    of_threads: Collection[str] = ()
    salvaged: Collection[str] = ()
    messages: Collection[str] = ()


def go_back(
    journal: FileJournal,
    to: Destination,
    places: JournalPlaces,
    is_named: Callable[[str], bool],
    launch: int,
    warn: Callable[[str], None],
) -> UndoOutcome:
    """Undo all since a boundary.

    Raises
    ------
    UsageError
        There is no room for that. The next launch goes on where this one has stopped.
    """
    is_complete = not journal.was_lost
    try:
        plan = journal.go_back(to, places.starts(), is_named, launch)
    except (DamagedJournal, OSError) as error:
        if isinstance(error, OSError) and error.errno in NO_ROOM:
            raise UsageError(
                f"the output files cannot be rolled back: {error.strerror} in {journal.root}. Nothing is lost. Free "
                "some space there, and start the job again"
            ) from None
        with suppress(OSError):  # they may have the only copy of what the setup code has removed
            for directory in (*places.starts(), journal.directory):
                shutil.move(directory, journal.stash.place(journal.root / directory.name))
        warn(
            f"the journal for rolling back output files cannot be used: {error}. The files that it saved are in "
            f"{shown(journal.stash.directory)}"
        )
        return UndoOutcome()
    # A file that another writer has changed in an earlier launch must not seem to lack only its copy.
    shared = {one.path for one in plan.facts if one.kind == "shared" and one.other != reasons.UNRECORDED}
    left = {
        str(journal.root / path): reasons.DISTURBED if path in shared and why in reasons.WITHOUT_WAY_BACK else why
        for path, why in plan.left.items()
    }
    ours = {str(journal.root / one.path): one.phase for one in plan.facts if one.kind == "ours"}
    undone = [path for path, phase in ours.items() if phase == LOOP]
    of_threads = [str(journal.root / path) for path in plan.of_threads]
    unnamed = (path for path in plan.salvaged - plan.of_start if not plan.left.get(path))
    salvaged = [str(journal.root / path) for path in unnamed]
    return UndoOutcome(is_complete, left, list(ours), undone, of_threads, salvaged, list(describe_undo(plan, journal)))


def go_back_early(
    journal: FileJournal, places: JournalPlaces, is_named: Callable[[str], bool], *, has_ended: bool
) -> None:
    """Undo all since the newest boundary, unless the job still runs. One rank does this, and the others wait.

    Parameters
    ----------
    has_ended
        Whether the last launch of the job is known to have ended. Otherwise a lock has to tell.
    """
    turn = journal.directory / f"early.{places.start.name}"
    try:
        turn.mkdir()
    except OSError:
        until = time.monotonic() + EARLY_S
        while turn.exists() and not (turn / "done").exists() and time.monotonic() < until:
            time.sleep(_NAP_S)
        return
    try:
        with suppress(DamagedJournal, OSError), (journal.directory / "lock").open("ab") as lock:
            if _is_free(lock, has_ended=has_ended) and (segment := journal.newest()) is not None:
                plan = journal.go_back(Destination(segment), places.starts(), is_named, launch=None)
                say(*describe_undo(plan, journal))
    finally:
        try:
            (turn / "done").mkdir()
        except OSError:
            shutil.rmtree(turn, ignore_errors=True)


def undo_refused(
    journal: FileJournal, places: JournalPlaces, is_named: Callable[[str], bool], launch: int, since: int
) -> dict[str, str]:
    """Undo the setup code of a launch that is refused. Return the files that stay, with the reasons.

    One of the ranks that see the journal does this. If it fails, the next resume does.
    """
    try:
        (journal.directory / f"leader.{launch:x}").mkdir()
    except OSError:  # another rank does it, or the job has no journal on this disk
        return {}
    try:
        plan = journal.undo_starts(places.starts(), is_named, since)
    except OSError as error:
        leave_to_resume(f"the rollback failed: {error.strerror}")
        return {}
    if plan is None:
        leave_to_resume("an earlier undo was interrupted, or a call of tg.on_commit has appended to a file")
        return {}
    say(*describe_undo(plan, journal))
    return {str(journal.root / one.path): plan.left.get(one.path, "") for one in (*plan.steps, *plan.unused)}


def leave_to_resume(why: str) -> None:
    """Say why a launch that is refused does not put the files back."""
    say(f"{why}, so the output files stay as the setup code left them. The next resume will restore them")


def _is_free(lock: BinaryIO, *, has_ended: bool) -> bool:
    try:
        fcntl.lockf(lock, fcntl.LOCK_EX, 1, _UNDOES)  # only ranks that know of no common launch meet here
        fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, _RUNS)
    except (BlockingIOError, PermissionError):
        return False
    except OSError as error:
        if not has_ended:
            say(
                "tg.resuming() cannot roll back the files before the loop resumes: this file system does not support "
                f"locks ({error.strerror}), so another run of the job may still be writing them"
            )
        return has_ended
    return True


def mark_as_running(journal: FileJournal) -> None:
    """Keep a second start of the job from undoing early, as long as this process lives."""
    with suppress(OSError):
        lock = os.open(journal.directory / "lock", os.O_WRONLY | os.O_CREAT, 0o600)
        fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, _RUNS)


def publish(journal: FileJournal, launch: int, outcome: UndoOutcome) -> None:
    """Store an outcome for the other ranks of a launch."""
    with suppress(OSError):
        (journal.directory / f"leader.{launch:x}" / "outcome").write_text(json.dumps(outcome))


def published(journal: FileJournal, launch: int) -> UndoOutcome:
    """Return that outcome."""
    try:
        is_complete, left, *paths = json.loads((journal.directory / f"leader.{launch:x}" / "outcome").read_text())
    except (OSError, ValueError):
        return UndoOutcome()
    return UndoOutcome(is_complete, left, *map(frozenset, paths))
