"""Decide whether a rollback removes the empty files that the rolled-back steps created. This module does no I/O.

A *marker* is an empty file, such as ``17.done``, that says that some work is done. It must be rolled back with that
work, or the repeated steps would skip the work. However, a program that crashes on purpose to test its recovery also
creates an empty file, so that it crashes only once. Removing that file would make the program crash forever.

We recognize such a crash marker by two signs: it is the last file that its process worked on, and it is not part of a
series of similar names. A marker with both signs is kept. A marker with one sign is removed the first time, but kept if
an earlier rollback has already removed it and the job has failed again.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping, Sequence

from taskgraph.loops.outputs.consistency import Status
from taskgraph.loops.outputs.ownership import Standing
from taskgraph.loops.outputs.records import CHILD, COMMIT, FINDS, MAKES, Change

_WORK = (*MAKES, "open", "rewrite", "mkdir", "removed", "renamed", "moved")


def with_markers_judged(
    undone: Sequence[Change],
    steps: Sequence[Change],
    before: Mapping[str, Standing],
    status: Status,
    was_taken: Callable[[str], bool],
) -> tuple[list[Change], set[str]]:
    """Set `offset` in each ``new`` record: 1 if the rollback removes the file even when empty, 0 for a kept marker.

    Parameters
    ----------
    undone
        The condensed records that the rollback undoes.
    steps
        All records of the loop's steps since the boundary.
    before
        What was known about each file at the boundary.
    status
        Returns the current size and mtime of a file.
    was_taken
        Returns whether an earlier rollback has removed a file.

    Returns
    -------
    records
        `undone`, with the offsets set.
    doubtful
        The markers that are kept only because the job failed again after an earlier rollback removed them.
    """
    unused = _unused(undone)
    markers = {undone[at].path for at in unused if not (status(undone[at].path) or (0, 0))[0]}
    last = _last_made(steps)
    earlier = (path for path, one in before.items() if one.is_ours and one.is_changed and one.sizes == (0,))
    series: dict[str, set[str]] = {}
    for path in (*earlier, *(markers - last)) if markers else ():
        for form in _series_patterns(path):
            series.setdefault(form, set()).add(path)
    stay, doubtful = set[str](), set[str]()
    for path in markers:
        is_single = all(series.get(form, set()) <= {path} for form in _series_patterns(path))
        if is_single and path in last:
            stay.add(path)
        elif (is_single or path in last) and was_taken(path):
            doubtful.add(path)
    staying = {at for at in unused if undone[at].path in stay or undone[at].path in doubtful}
    records = [
        one._replace(offset=int(at not in staying)) if one.kind == "new" else one for at, one in enumerate(undone)
    ]
    return records, doubtful


def _unused(records: Sequence[Change]) -> set[int]:
    """Return the indices of the ``new`` records for files that are never written, truncated, renamed or removed."""
    made: dict[str, int] = {}
    for at, one in enumerate(records):
        is_use = one.kind in ("renamed", "removed", "cut") or (one.kind in ("wrote", "left", *FINDS) and one.size)
        if one.kind == "new":
            made.setdefault(one.path, at)
        elif is_use or (one.kind == "wrote" and one.offset):
            made.pop(one.paths[-1], None)
    return {at for at, one in enumerate(records) if one.kind == "new" and at >= made.get(one.path, len(records))}


def _last_made(steps: Sequence[Change]) -> set[str]:
    """Return the last path that each rank worked on, and the last path overall.

    A child process, such as ``touch``, exits normally after its last file, so that file is no sign of a crash unless it
    is also the last one overall.
    """
    work = [one for one in steps if one.kind in _WORK and one.phase != COMMIT]
    last = {one.process: one.path for one in work if one.phase != CHILD}
    return {*last.values(), *(one.path for one in work[-1:])}


def _series_patterns(path: str) -> list[str]:
    """Return two patterns for `path`. Markers that share a pattern belong to one series.

    The first pattern masks the numbers, as in ``#.done``. The second keeps only the directory and the suffix, as in
    ``out/*.done``, or only the file name if there is no suffix, as in ``*/DONE``.
    """
    directory, name = os.path.split(path)
    stem, suffix = os.path.splitext(name)
    return [re.sub(r"\d+", "#", path), f"{directory}/*{suffix}" if suffix else f"{directory and '*/'}{stem}"]
