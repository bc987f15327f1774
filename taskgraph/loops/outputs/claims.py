"""Find the files that others have a claim to: the jobs beside this one, the users of a cache, and holders of locks."""

from __future__ import annotations

import functools
import json
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from taskgraph.core.system.listing import matching, unless_gone_or_foreign
from taskgraph.loops.outputs import reasons
from taskgraph.loops.outputs.consistency import main_file
from taskgraph.loops.outputs.locks import is_locked
from taskgraph.loops.outputs.logs import ChangeLogs

ENDED = "ended"
"""The directory in which a job that removes its journal leaves word of the files that it has shared."""


def claims(journal: Path, since: int, paths: set[str], held: set[str]) -> dict[str, str]:
    """Return those of some paths that must not be changed, with the reasons.

    Parameters
    ----------
    since
        The stamp of the boundary. What other jobs did before it does not count, and with 0 nothing does.
    held
        The paths that this job has open. Their locks may be its own.
    """
    root = journal.parents[2]
    found = {path: reasons.LOCKED for path in paths - held if (root / path).is_file() and is_locked(root / path)}

    # The job has left the write-ahead log of its databases before an undo, unless another connection still uses it.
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
    """Yield the files that other jobs have written, each with the stamp of the latest change."""
    for logs in map(ChangeLogs, other_journals(journal)):
        with unless_gone_or_foreign():
            for path, standing in logs.ownership(logs.spans(), is_strict=False).files.items():
                yield path, standing.stamp
    for note in matching(journal.parents[1] / ENDED, "*"):
        with unless_gone_or_foreign(), suppress(ValueError):
            yield from json.loads(note.read_text()).items()


def leave_word(journal: Path) -> None:
    """Tell the jobs that still run which files this one has written without having made them."""
    if not other_journals(journal):
        return
    logs = ChangeLogs(journal)
    files = logs.ownership(logs.spans(), is_strict=False).files
    if shared := {path: standing.stamp for path, standing in files.items() if standing.stamp and not standing.is_ours}:
        (journal.parents[1] / ENDED).mkdir(exist_ok=True)
        (journal.parents[1] / ENDED / journal.name).write_text(json.dumps(shared))


def unneeded_words(home: Path) -> Iterable[Path]:
    """Return what ended jobs have left, once no journal is left whose job could ask for it."""
    return [] if matching(home, "of-*/*") else matching(home / ENDED, "*")
