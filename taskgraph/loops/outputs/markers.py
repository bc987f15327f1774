"""Decide which of the empty files that undone steps have made go back. No I/O.

A marker such as ``17.done`` says that some work is done. It has to go back with that work, or the repeated steps skip
it. But a program that fails on purpose, to try its recovery, notes that in an empty file too, and would fail for ever.
Such a file is the last thing that its process has made, and is not one of a series.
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
    """Give an `offset` of 1 to each record whose new file is taken away even if it is empty.

    Parameters
    ----------
    undone, steps
        The condensed records that are undone, and all since the boundary.
    before
        The standing of the files at the boundary.
    was_taken
        Returns whether an earlier undo has taken a file away.

    Returns
    -------
    records, doubtful
        The second has the markers that stay only because it has not helped to take them away before.
    """
    unused = _unused(undone)
    markers = {undone[at].path for at in unused if not (status(undone[at].path) or (0, 0))[0]}
    last = _last_made(steps)
    earlier = (path for path, one in before.items() if one.is_ours and one.is_changed and one.sizes == (0,))
    series: dict[str, set[str]] = {}
    for path in (*earlier, *(markers - last)) if markers else ():
        for form in _forms(path):
            series.setdefault(form, set()).add(path)
    stay, doubtful = set[str](), set[str]()
    for path in markers:
        is_single = all(series.get(form, set()) <= {path} for form in _forms(path))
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
    """Return the places of the records that make a file to which nothing else happens."""
    made: dict[str, int] = {}
    for at, one in enumerate(records):
        is_use = one.kind in ("renamed", "removed", "cut") or (one.kind in ("wrote", "left", *FINDS) and one.size)
        if one.kind == "new":
            made.setdefault(one.path, at)
        elif is_use or (one.kind == "wrote" and one.offset):
            made.pop(one.paths[-1], None)
    return {at for at, one in enumerate(records) if one.kind == "new" and at >= made.get(one.path, len(records))}


def _last_made(steps: Sequence[Change]) -> set[str]:
    """Return the last path that each rank has worked on. A child, such as ``touch``, ends without a failure."""
    work = [one for one in steps if one.kind in _WORK and one.phase != COMMIT]
    last = {one.process: one.path for one in work if one.phase != CHILD}
    return {*last.values(), *(one.path for one in work[-1:])}


def _forms(path: str) -> list[str]:
    """Return what the markers of a series have in common: all but their numbers, their suffix, or their name."""
    directory, name = os.path.split(path)
    stem, suffix = os.path.splitext(name)
    return [re.sub(r"\d+", "#", path), f"{directory}/*{suffix}" if suffix else f"{directory and '*/'}{stem}"]
