"""Decide which changes of the repeated code a resume undoes. No I/O.

The repeated code is all that a relaunch runs on its way to the saved step: the code before the loop, and between loops.

Rule 1: what it has done to an output of the steps is undone.
Rule 2: what it has taken away comes back if that is the job's own, or lay in a directory that it has removed, emptied
or renamed as a whole. But a file that it has just made, such as an address, keeps its name.
Rule 3: all else stays as it has left it. `salvage.py` keeps the old bytes, so no rule here can lose any.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

from taskgraph.loops.outputs import consistency
from taskgraph.loops.outputs.ownership import Standing
from taskgraph.loops.outputs.records import MAKES, START, Change, is_within, rebased

Entries = Callable[[str], Iterator[tuple[str, bool]]]
"""Yields the names in a directory, each with whether it is a directory too."""

_UNKNOWN = Standing()


class RepeatedCode:
    """What the repeated code of some launches has done to the files that it has found.

    Parameters
    ----------
    starts
        The condensed records of each launch.
    exists, entries
        Tell what is there now.

    Attributes
    ----------
    moves
        The records in which it renames a directory that it has found.
    """

    def __init__(self, starts: Sequence[Sequence[Change]], exists: Callable[[str], bool], entries: Entries) -> None:
        self._exists, self._entries = exists, entries
        self._records = [one for records in starts for one in records if one.phase == START]
        self.moves: set[Change] = set()
        self._gone: dict[str, int] = {}  # the files that have lost their names, with their sizes
        self._removed: set[str] = set()  # the directories
        self._emptied: set[str] = set()  # the files
        self._made: set[str] = set()
        for records in starts:
            self._made |= self._take([one for one in records if one.phase == START])

    def _take(self, records: Sequence[Change]) -> set[str]:
        """Take in the records of one launch. Return the names of what it has made."""
        made: set[str] = set()
        for one in records:
            source = one.paths[-1]
            if one.kind in (*MAKES, "mkdir"):
                made.add(one.path)
            elif one.kind == "moved":
                self.moves.update([one] * (source not in made))
                made = {rebased(path, source, one.path) for path in made}
            elif source in made:
                made.add(one.path)
            elif one.kind in ("removed", "renamed"):
                self._gone[source] = one.size
            elif one.kind == "rmdir":
                self._removed.add(source)
            elif one.kind in ("rewrite", "emptied"):
                self._emptied.add(source)
        return made

    def to_put_back(self, files: Mapping[str, Standing], *, is_edited: bool) -> set[str]:
        """Return the paths that come back by rule 2, given the standing of the files when the steps ended."""
        targets = {one.path for one in self.moves}
        whole = self._removed | targets | {one.other for one in self.moves}
        emptied = self._emptied_directories()
        found = {path for path in self._emptied if files.get(path, _UNKNOWN).is_changed}
        for path in (*self._gone, *self._removed):
            standing = files.get(path, _UNKNOWN)
            # An empty file of somebody else may be a signal, such as STOP, which the code has removed by its name.
            is_content = _lies_in(path, whole) or (_lies_in(path, emptied) and self._gone.get(path) != 0)
            is_wanted = not is_edited if standing.is_ours else is_content
            is_free = _lies_in(path, targets) or not self._exists(path)
            if standing.is_changed or (is_wanted and is_free):
                found.add(path)
        return {path for path in found if consistency.main_file(path) in found}

    def _emptied_directories(self) -> set[str]:
        """Return the directories below the working directory, or beside it, of whose several files none is left."""
        counts: dict[str, int] = {}
        for path in self._gone:
            for directory in _parents(path):
                counts[directory] = counts.get(directory, 0) + 1
        emptied, others = set[str](), set[str]()
        for directory in sorted(counts, key=len, reverse=True):
            if directory in others or self._has_old_file(directory):
                others.add(os.path.dirname(directory))
            elif counts[directory] > 1:
                emptied.add(directory)
        return emptied

    def _has_old_file(self, directory: str) -> bool:
        for name, is_directory in self._entries(directory):
            path = f"{directory}/{name}"
            if name.startswith(".") or path in self._made or path in self._gone:  # `rm *` leaves the hidden ones
                continue
            if not is_directory or self._has_old_file(path):
                return True
        return False

    def added_to_outputs(self, files: Mapping[str, Standing]) -> set[str]:
        """Return what the code between loops has added to a directory that an earlier run of it has completed.

        That code finds the files as the failure has left them. So a `copytree` also copies those of later steps.
        """
        between = (one.path for one in self._records if one.kind in (*MAKES, "mkdir") and one.time)
        of_loops = {path for path, one in files.items() if one.is_ours and one.is_changed}
        return {path for path in between if not of_loops.isdisjoint(_parents(path))}

    def with_other_names(self, paths: Collection[str]) -> set[str]:
        """Return some paths, and the names that their files have had or got in this code, as by a backup."""
        found = set(paths)
        renames = [one for one in self._records if one.kind == "renamed" or one in self.moves]
        for one in (*renames, *reversed(renames)):
            if one.kind == "moved":
                found |= {rebased(path, one.other, one.path) for path in found if path != one.other}
            elif not found.isdisjoint(one.paths):
                found.update(one.paths)
        return found

    def is_undone(self, record: Change, outputs: Collection[str], paths: Collection[str]) -> bool:
        """Return whether a record is undone, given the outputs of the steps, and all paths that go back."""
        if record.kind == "moved":
            return record in self.moves or any(is_within(path, record.other) for path in outputs)
        return any(path in paths for path in record.paths)


def _parents(path: str) -> Iterator[str]:
    while (path := os.path.dirname(path)) not in ("", "/"):
        yield path


def _lies_in(path: str, directories: set[str]) -> bool:
    return path in directories or not directories.isdisjoint(_parents(path))
