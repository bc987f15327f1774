"""Find the files that a rollback must leave alone because someone else uses them.

Someone else has a *claim* to a file if another process holds a lock on it, if it lies in a shared cache, or if another
job in the same working directory has written it since the boundary. Other jobs are detected through their journals. A
job that deletes its journal at its end therefore leaves a list of the files that it may share with others.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from taskgraph.core.system.listing import matching, unless_gone_or_foreign
from taskgraph.loops.outputs import reasons
from taskgraph.loops.outputs.consistency import main_file
from taskgraph.loops.outputs.logs import ChangeLogs
from taskgraph.state.outputs.locks import is_locked

ENDED = "ended"
"""The directory in which ended jobs leave the lists of their shared files, in place of their deleted journals."""


def claims(journal: Path, since: int, paths: set[str], held: set[str]) -> dict[str, str]:
    """Return the members of `paths` that must not be rolled back, each with the reason.

    Parameters
    ----------
    journal
        The directory of this job's journal.
    since
        The timestamp of the boundary to roll back to. Only later writes of other jobs count. With 0, the journals of
        other jobs are not consulted.
    held
        The paths that this job has open. Locks on them are ignored, since they may be the job's own.
    """
    root = journal.parents[2]
    found = {path: reasons.LOCKED for path in paths - held if (root / path).is_file() and is_locked(root / path)}

    # Before a rollback, the job takes its SQLite databases out of write-ahead mode, which removes the "-wal" file. If
    # that file remains and the database is locked, another connection must be using it.
    for log in (path for path in paths if path.endswith("-wal") and (root / path).is_file()):
        if is_locked(root / main_file(log)):
            found |= dict.fromkeys((log, main_file(log)), reasons.LOCKED)

    @functools.cache
    def is_cache(directory: Path) -> bool:
        """Return whether a directory is tagged as a cache, or lies in one: https://bford.info/cachedir/."""
        return not root.is_relative_to(directory) and (
            (directory / "CACHEDIR.TAG").exists() or is_cache(directory.parent)
        )

    found |= {path: reasons.CACHE for path in paths if is_cache((root / path).parent)}
    if since and paths:
        try:
            written = {path for path, stamp in _of_other_jobs(journal) if stamp > since}
        except OSError:
            return dict.fromkeys(paths, reasons.UNREAD) | found
        found |= dict.fromkeys(written & paths, reasons.OTHER_JOB)
    return found


def other_journals(journal: Path) -> list[Path]:
    """Return the journals of the other jobs in the working directory."""
    found = matching(journal.parents[1], "of-*/*")
    return [one for one in found if one != journal and not one.name.startswith("start-")]


def _of_other_jobs(journal: Path) -> Iterator[tuple[str, int]]:
    """Yield the files that other jobs have written, each with the timestamp of the latest change."""
    for logs in map(ChangeLogs, other_journals(journal)):
        with unless_gone_or_foreign():
            for path, standing in logs.ownership(logs.spans(), is_strict=False).files.items():
                yield path, standing.stamp
    for note in matching(journal.parents[1] / ENDED, "*"):
        with unless_gone_or_foreign(), suppress(ValueError):
            yield from json.loads(note.read_text()).items()


def write_shared_file_list(journal: Path) -> None:
    """Store the list of files that this job has written but does not own, for other jobs that are still running.

    Call this before the job's journal is deleted. Without the list, another job's rollback could undo these writes.
    """
    if not other_journals(journal):
        return
    logs = ChangeLogs(journal)
    files = logs.ownership(logs.spans(), is_strict=False).files
    if shared := {path: standing.stamp for path, standing in files.items() if standing.stamp and not standing.is_ours}:
        (journal.parents[1] / ENDED).mkdir(exist_ok=True)
        (journal.parents[1] / ENDED / journal.name).write_text(json.dumps(shared))


def stale_shared_file_lists(home: Path) -> Iterable[Path]:
    """Return the lists of shared files in `home`, but only if no journal remains whose job needs them."""
    return [] if matching(home, "of-*/*") else matching(home / ENDED, "*")
