"""Coordinate a rollback of the output files: one rank executes it, and publishes the outcome for the others.

There are three occasions. `roll_back` serves a normal resume. `roll_back_early` runs during the setup code, when the
program calls `taskgraph.resuming`. `undo_refused` cleans up after a launch that is not allowed to resume.
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import BinaryIO

from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError
from taskgraph.loops.outputs import reasons
from taskgraph.loops.outputs.journal import NO_ROOM, Destination, FileJournal
from taskgraph.loops.outputs.places import JournalPlaces
from taskgraph.loops.outputs.plan import UndoPlan
from taskgraph.loops.outputs.records import LOOP, DamagedJournal
from taskgraph.loops.outputs.report import FileReport, describe_undo, shown
from taskgraph.loops.outputs.turns import own_turn
from taskgraph.notices import say

EARLY_S = 600.0
"""How many seconds the other ranks wait for the rank that rolls back in `roll_back_early`."""
_POLL_INTERVAL_S = 0.02
# Offsets of two byte-range locks in the journal's lock file: "the job is running" and "an early rollback is running".
_RUNS, _UNDOES = 0, 1


class UndoOutcome(NamedTuple):
    """The result of a rollback. All paths are absolute.

    Attributes
    ----------
    is_complete
        Whether the journal existed and was usable.
    left
        The files that were not rolled back, with the reasons. An empty reason means that no warning is needed.
    ours
        The files that the rollback examined and that the job owns.
    undone
        The outputs among `ours` that were rolled back.
    of_threads
        As in `UndoPlan`.
    salvaged
        The files whose old content exists only in the stash, except those that only the setup code writes and those
        that have a reason in `left`.
    messages
        Descriptions of the rollback, for the user.
    spoiled, ahead
        As in `UndoPlan`.
    """

    is_complete: bool = False
    left: dict[str, str] = {}  # noqa: RUF012 - nobody changes it
    ours: Collection[str] = ()
    undone: Collection[str] = ()
    of_threads: Collection[str] = ()
    salvaged: Collection[str] = ()
    messages: Collection[str] = ()
    spoiled: Collection[str] = ()
    ahead: Collection[str] = ()


def roll_back(
    journal: FileJournal,
    to: Destination,
    places: JournalPlaces,
    is_named: Callable[[str], bool],
    launch: int,
    report: FileReport,
) -> UndoOutcome:
    """Roll the files back to the boundary `to`.

    Raises
    ------
    UsageError
        The disk or the quota is full. The next launch continues the rollback where this one stopped. Or a file
        would end wrong, and the job is strict. Nothing has changed then, so the user can still remove the cause.
    """

    def review(plan: UndoPlan) -> None:
        # A snapshot may still have the content of the other files.
        lasting = (path for path in plan.spoiled if plan.left[path] not in reasons.WITHOUT_WAY_BACK)
        report.refuse({str(journal.root / path): plan.left[path] for path in lasting}, "Remove the cause and resume")

    is_complete = not journal.was_lost
    try:
        plan = journal.roll_back(to, places.starts(), is_named, launch, review)
    except (DamagedJournal, OSError) as error:
        if isinstance(error, OSError) and error.errno in NO_ROOM:
            raise UsageError(
                f"the output files cannot be rolled back: {error.strerror} in {journal.root}. Nothing is lost. Free "
                "some space there, and start the job again"
            ) from None
        # Keep the unusable directories, which may hold the only copy of files that the setup code removed.
        with suppress(OSError):
            for directory in (*places.starts(), journal.directory):
                shutil.move(directory, journal.stash.place(journal.root / directory.name))
        report.warn(
            f"the journal for rolling back output files cannot be used: {error}. The files that it saved are in "
            f"{shown(journal.stash.directory)}"
        )
        return UndoOutcome()
    # If another writer changed a file during an earlier launch, give that as the reason. With a reason that blames only
    # the journal, the caller would go on to restore the file from the snapshot.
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
    messages = list(describe_undo(plan, journal))
    spoiled, ahead = ([str(journal.root / path) for path in paths] for paths in (plan.spoiled, plan.ahead))
    return UndoOutcome(is_complete, left, list(ours), undone, of_threads, salvaged, messages, spoiled, ahead)


def roll_back_early(
    journal: FileJournal, places: JournalPlaces, is_named: Callable[[str], bool], is_running: Callable[[], bool]
) -> None:
    """Roll the files back to the newest boundary, unless another launch of the job is still running.

    The first rank to arrive does the rollback, and the others wait for it.

    Parameters
    ----------
    is_running
        Returns whether another launch may be running. A free lock does not prove the opposite: locks may be missing,
        or hold only within a host, as on BeeGFS and on Lustre with ``localflock``.
    """
    turn = journal.directory / f"early.{places.start.name}"
    try:
        turn.mkdir()
    except OSError:
        until = time.monotonic() + EARLY_S
        while turn.exists() and not (turn / "done").exists() and time.monotonic() < until:
            time.sleep(_POLL_INTERVAL_S)
        return
    try:
        with suppress(DamagedJournal, OSError), (journal.directory / "lock").open("ab") as lock:
            if _may_lock(lock) and not is_running():
                with own_turn(journal.directory / "early.turn"):
                    if (segment := journal.newest()) is not None:
                        plan = journal.roll_back(Destination(segment), places.starts(), is_named, launch=None)
                        say(*describe_undo(plan, journal))
    finally:
        try:
            (turn / "done").mkdir()
        except OSError:
            shutil.rmtree(turn, ignore_errors=True)


def undo_refused(
    journal: FileJournal, places: JournalPlaces, is_named: Callable[[str], bool], launch: int, since: int
) -> dict[str, str]:
    """Undo the setup code of a launch that may not resume. Return the files that stay changed, with the reasons.

    One of the ranks that can see the journal does the rollback. If it fails, the next resume restores the files.
    """
    try:
        (journal.directory / f"leader.{launch:x}").mkdir()
    except OSError:  # another rank was first, or the job has no journal on this disk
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
    """Tell the user `why` this launch leaves it to the next resume to restore the files."""
    say(f"{why}, so the output files stay as the setup code left them. The next resume will restore them")


def _may_lock(lock: BinaryIO) -> bool:
    """Take the locks for an early rollback, if there are locks. Return False if a running launch holds them."""
    try:
        # Ranks normally elect one of them through a directory named after their launch. Ranks without a common launch
        # id all get here. This lock makes at least those of one host wait for each other, and `own_turn` all others.
        fcntl.lockf(lock, fcntl.LOCK_EX, 1, _UNDOES)
        fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, _RUNS)
    except (BlockingIOError, PermissionError):
        return False
    except OSError:
        pass
    return True


def mark_as_running(journal: FileJournal) -> None:
    """Hold a lock until this process exits, so that a second launch of the job does not roll back files in use."""
    with suppress(OSError):
        lock = os.open(journal.directory / "lock", os.O_WRONLY | os.O_CREAT, 0o600)
        fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, _RUNS)


def publish(journal: FileJournal, launch: int, outcome: UndoOutcome) -> None:
    """Store `outcome` in the journal, for the other ranks of `launch`."""
    with suppress(OSError):
        (journal.directory / f"leader.{launch:x}" / "outcome").write_text(json.dumps(outcome))


def published(journal: FileJournal, launch: int) -> UndoOutcome:
    """Return the outcome that `publish` has stored for `launch`, or an incomplete outcome if there is none."""
    try:
        is_complete, left, *paths = json.loads((journal.directory / f"leader.{launch:x}" / "outcome").read_text())
    except (OSError, ValueError):
        return UndoOutcome()
    return UndoOutcome(is_complete, left, *map(frozenset, paths))
