"""Decide which file changes of the repeated code a resume undoes. This module does no I/O.

The *repeated code* is everything that a relaunch runs on its way to the saved step: the setup code, and the code
between loops. It was written for a fresh start, so it may empty or remove the job's results. Three rules apply:

1. Its changes to the outputs of the steps are undone.
2. A file that it removed or renamed is restored if the job owns the file, or if the file was in a directory that the
code removed, emptied or renamed as a whole. However, if the code has created a new file at that path, such as one with
a server's current address, the new file stays.
3. All its other changes stay. `salvage.py` keeps the old content, so none of these rules can lose data.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

from taskgraph.loops.outputs import consistency
from taskgraph.loops.outputs.ownership import Standing
from taskgraph.loops.outputs.records import MAKES, START, Change, is_within, rebased

Entries = Callable[[str], Iterator[tuple[str, bool]]]
"""Yields the entries of a directory, each as its name and whether it is a directory."""

_UNKNOWN = Standing()


class RepeatedCode:
    """What the repeated code of one or more launches has done to files that already existed.

    Parameters
    ----------
    starts
        The condensed records of each launch.
    exists, entries
        Callbacks that look at the file system: whether a path exists, and what a directory contains.

    Attributes
    ----------
    moves
        The records in which the code renames a directory that already existed.
    """

    def __init__(self, starts: Sequence[Sequence[Change]], exists: Callable[[str], bool], entries: Entries) -> None:
        self._exists, self._entries = exists, entries
        self._records = [one for records in starts for one in records if one.phase == START]
        self.moves: set[Change] = set()
        self._gone: dict[str, int] = {}  # removed or renamed files, with their sizes
        self._removed: set[str] = set()  # removed directories
        self._emptied: set[str] = set()  # emptied files
        self._made: set[str] = set()
        for records in starts:
            self._made |= self._take([one for one in records if one.phase == START])

    def _take(self, records: Sequence[Change]) -> set[str]:
        """Process the records of one launch, and return the paths that this launch created."""
        made: set[str] = set()
        for one in records:
            source = one.paths[-1]
            if one.kind in (*MAKES, "mkdir"):
                made.add(one.path)
            elif one.kind == "moved":
                if source not in made:
                    self.moves.add(one)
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
        """Return the paths that rule 2 restores. `files` has the standing of each file when the steps ended."""
        targets = {one.path for one in self.moves}
        whole = self._removed | targets | {one.other for one in self.moves}
        emptied = self._emptied_directories()
        found = {path for path in self._emptied if files.get(path, _UNKNOWN).is_changed}
        for path in (*self._gone, *self._removed):
            standing = files.get(path, _UNKNOWN)
            # Somebody else's empty file may be a signal, such as STOP, that the code removed on purpose. It is
            # therefore not restored merely because its directory was emptied.
            is_content = _lies_in(path, whole) or (_lies_in(path, emptied) and self._gone.get(path) != 0)
            is_wanted = not is_edited if standing.is_ours else is_content
            is_free = _lies_in(path, targets) or not self._exists(path)
            if standing.is_changed or (is_wanted and is_free):
                found.add(path)
        return {path for path in found if consistency.main_file(path) in found}

    def _emptied_directories(self) -> set[str]:
        """Return the directories from which the code removed several files, leaving none of the old ones.

        The working directory itself never counts as emptied.
        """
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
            # Hidden files do not count, because `rm *` leaves them.
            if name.startswith(".") or path in self._made or path in self._gone:
                continue
            if not is_directory or self._has_old_file(path):
                return True
        return False

    def added_to_outputs(self, files: Mapping[str, Standing]) -> set[str]:
        """Return the paths that the code between loops has added to a directory that its first run already created.

        The repeated code sees the files as the failure left them. A repeated `copytree`, for example, also copies the
        files of later steps, which the first run's copy did not contain.
        """
        between = (one.path for one in self._records if one.kind in (*MAKES, "mkdir") and one.time)
        of_loops = {path for path, one in files.items() if one.is_ours and one.is_changed}
        return {path for path in between if not of_loops.isdisjoint(_parents(path))}

    def with_other_names(self, paths: Collection[str]) -> set[str]:
        """Return `paths`, and the names that the repeated code renamed them from or to, as when it makes a backup."""
        found = set(paths)
        renames = [one for one in self._records if one.kind == "renamed" or one in self.moves]
        for one in (*renames, *reversed(renames)):
            if one.kind == "moved":
                found |= {rebased(path, one.other, one.path) for path in found if path != one.other}
            elif not found.isdisjoint(one.paths):
                found.update(one.paths)
        return found

    def is_undone(self, record: Change, outputs: Collection[str], paths: Collection[str]) -> bool:
        """Return whether `record` is undone, given the `outputs` of the steps and all `paths` that are rolled back."""
        if record.kind == "moved":
            return record in self.moves or any(is_within(path, record.other) for path in outputs)
        return any(path in paths for path in record.paths)


def _parents(path: str) -> Iterator[str]:
    while (path := os.path.dirname(path)) not in ("", "/"):
        yield path


def _lies_in(path: str, directories: set[str]) -> bool:
    return path in directories or not directories.isdisjoint(_parents(path))
