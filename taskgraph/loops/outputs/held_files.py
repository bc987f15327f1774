"""All files that this process holds open across steps, by a stream, a mapping or a library."""

from __future__ import annotations

import os
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from taskgraph.errors import UsageError
from taskgraph.loops.outputs.streams import Descriptor, Runtimes, descriptors, earlier_names, mapped_files
from taskgraph.state.adapter import OpenFile, libraries, load_adapters


class Positions(NamedTuple):
    """Where the open files of a process are at a boundary.

    Attributes
    ----------
    streams
        The path and the offset of each descriptor.
    of_libraries
        What adapters need to go on in a file, by its path.
    runs
        The id of the open run of each tracker.
    """

    streams: tuple[tuple[str, int], ...] = ()
    of_libraries: Mapping[str, Any] = {}
    runs: Mapping[str, str | None] = {}

    @property
    def paths(self) -> list[str]:
        """The paths of all these files."""
        return [*(path for path, _ in self.streams), *self.of_libraries]

    def renamed(self, name: Callable[[str], str]) -> Positions:
        """Return the same with other paths."""
        streams = tuple((name(path), offset) for path, offset in self.streams)
        return Positions(streams, {name(path): state for path, state in self.of_libraries.items()}, self.runs)


class HeldFiles:
    """The open files of this process.

    Parameters
    ----------
    follows
        Returns whether a path may be an output.

    Attributes
    ----------
    of_libraries, descriptors, mapped
        As they were last found.
    """

    def __init__(self, follows: Callable[[str], bool]) -> None:
        self._follows = follows
        self.of_libraries: list[OpenFile] = []
        self.descriptors: list[Descriptor] = []
        self.mapped: list[str] = []
        self._states: dict[str, Any] = {}
        self._runtimes = Runtimes()

    def find_all(self) -> None:
        """Ask the adapters for their files, and look for mappings. That is too slow for each boundary."""
        load_adapters()
        found = (one._replace(path=os.path.realpath(one.path)) for find in libraries.open_files for one in find())
        self.of_libraries = [one for one in found if not one.needs_inode or self._follows(one.path)]
        self.find(has_maps=True)

    def find(self, *, has_maps: bool) -> None:
        """Look for descriptors, and for mappings if there may be any."""
        before, self.descriptors = self.descriptors, descriptors(self._follows)
        if self.descriptors != before:
            self._runtimes.find()
        if has_maps or self.mapped or self.descriptors != before:
            self.mapped = mapped_files(self._follows)

    def flush_libraries(self) -> None:
        """Let the libraries complete their files. All ranks call this, since they may have opened one together.

        Raises
        ------
        UsageError
            One of them cannot now.
        """
        self._states, refusals = {}, []
        for one in self.of_libraries:
            try:
                self._states[one.path] = one.flush()
            except UsageError as error:  # the other ranks wait for us in the next file
                refusals.append(error)
        if refusals:
            raise refusals[0]

    def flush_streams(self) -> None:
        """Write what C and Fortran have buffered."""
        if self.descriptors:
            self._runtimes.flush()

    def positions(self) -> Positions:
        """Return where the files are, after they were flushed."""
        runs = {name: tracker.current() for name, tracker in libraries.trackers.items()}
        return Positions(tuple((one.path, one.offset) for one in self._streams()), self._states, runs)

    def _streams(self) -> list[Descriptor]:
        reopened = tuple(one.path for one in self.of_libraries if one.close)
        return [one for one in self.descriptors if not one.path.startswith(reopened)]

    def earlier_names(self, saved: Positions, known: Mapping[str, str]) -> dict[str, str]:
        """Return the names that those files had at a boundary which have others in this run. Some are known."""
        now = [*(one.path for one in self._streams()), *(one.path for one in self.of_libraries)]
        then = [path for path in saved.paths if path not in known.values()]
        return {**earlier_names([path for path in now if path not in known], then), **known}

    def close(self, saved: Positions) -> None:
        """Let the libraries close their files and runs. All ranks call this."""
        for name, tracker in libraries.trackers.items():
            if saved.runs.get(name) not in (None, tracker.current()):
                tracker.leave()
        self.close_libraries()

    def close_libraries(self) -> None:
        """Let the libraries close their files. All ranks call this."""
        for one in self.of_libraries:
            if one.close is not None:
                one.close()

    @property
    def reopened(self) -> list[str]:
        """The files that libraries close for an undo."""
        return [one.path for one in self.of_libraries if one.close is not None and not one.needs_inode]

    def without_adapter(self, but: Container[str]) -> list[tuple[str, str]]:
        """Return the path and the format of each file that would need an adapter."""
        adapted = {one.path for one in self.of_libraries}
        others = (one for one in self.descriptors if one.path not in adapted and one.path not in but)
        return [(one.path, form) for one in others if (form := one.format())]

    @property
    def pinned(self) -> set[str]:
        """The files that cannot be closed, so that their content has to go back in place."""
        return {*self.mapped, *(one.path for one in self.of_libraries if one.needs_inode)}

    def reconnect(
        self, saved: Positions, names: Mapping[str, str], stay: Container[str], undone: Container[str]
    ) -> dict[int, int]:
        """Let each stream go on where it was, or at the end of a file that did not go back. Return the offsets."""
        waiting, offsets = list(saved.streams), {}
        for one in self._streams():
            path = names.get(one.path, one.path)
            place = next((place for place in waiting if place[0] == path), None)
            if place is not None:
                waiting.remove(place)
            elif path in undone and path not in saved.paths:  # the loop had closed it, and its end is written
                path = os.devnull
            with suppress(OSError):  # the loop had removed it, or another thread has closed it
                one.connect(path, None if place is None or path in stay else min(place[1], os.path.getsize(path)))
                offsets[one.fd] = one.offset
        self._runtimes.seek(offsets)
        return offsets

    def disconnect(self) -> None:
        """Let the streams write to nowhere."""
        for one in descriptors(self._follows):
            with suppress(OSError):  # another thread has closed it
                one.connect(os.devnull, None)

    def make_missing(self, saved: Positions) -> list[str]:
        """Make the files anew that had a stream at a boundary, have one now, and are gone. Return their paths."""
        missing = {one.path for one in self._streams() if not os.path.lexists(one.path)} & set(saved.paths)
        for path in missing:
            os.makedirs(os.path.dirname(path), exist_ok=True)
            os.close(os.open(path, os.O_WRONLY | os.O_CREAT, 0o666))
        return sorted(missing)

    def not_open_again(self, saved: Positions, names: Mapping[str, str]) -> set[str]:
        """Return the files that had a stream at a boundary, and have none in this run."""
        now = {names.get(one.path, one.path) for one in self.descriptors}
        return {path for path, _ in saved.streams} - now - saved.of_libraries.keys()

    def reopen(self, saved: Positions, names: Mapping[str, str]) -> None:
        """Let the libraries go on in their files. All ranks call this."""
        for one in self.of_libraries:
            path = names.get(one.path, one.path)
            if one.reopen is not None:
                one.reopen(path, saved.of_libraries.get(path))
        for name, tracker in libraries.trackers.items():
            if (run := saved.runs.get(name)) is not None:
                tracker.resume(run)
