"""Track the files that this process keeps open across steps, and carry them through snapshots and rollbacks.

An open file has state outside the file system: buffered data, an offset, or a library's caches. So it must be flushed
at each boundary, and after a rollback it must continue at the saved position. A file can be held open in three ways: by
a plain descriptor (a *stream*), by a memory mapping, or by a library for HDF5 files, whose adapter flushes, closes and
reopens it. The runs of experiment trackers are closed and resumed along with the files.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from typing import Any

from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError
from taskgraph.loops.outputs.streams import Descriptor, Runtimes, descriptors, earlier_names, mapped_files
from taskgraph.state.registry.adapter import OpenFile, libraries, load_adapters


class Positions(NamedTuple):
    """The positions in the open files of a process at a boundary.

    Attributes
    ----------
    streams
        The path and the offset of each descriptor.
    of_libraries
        For the path of each file that a library holds, the state that its adapter needs to reopen it.
    runs
        The id of the open run of each experiment tracker.
    """

    streams: tuple[tuple[str, int], ...] = ()
    of_libraries: Mapping[str, Any] = {}
    runs: Mapping[str, str | None] = {}

    @property
    def paths(self) -> list[str]:
        """The paths of all these files."""
        return [*(path for path, _ in self.streams), *self.of_libraries]

    def renamed(self, name: Callable[[str], str]) -> Positions:
        """Return a copy in which each path is replaced by ``name(path)``."""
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
        The files that libraries hold open, the descriptors that write to outputs, and the paths of the writable
        mappings, as of the latest `find_all` or `find`.
    """

    def __init__(self, follows: Callable[[str], bool]) -> None:
        self._follows = follows
        self.of_libraries: list[OpenFile] = []
        self.descriptors: list[Descriptor] = []
        self.mapped: list[str] = []
        self._states: dict[str, Any] = {}
        self._runtimes = Runtimes()

    def find_all(self) -> None:
        """Update all three lists of open files, asking the adapters too. This is too slow to do at each boundary."""
        load_adapters()
        found = (one._replace(path=os.path.realpath(one.path)) for find in libraries.open_files for one in find())
        self.of_libraries = [one for one in found if not one.needs_inode or self._follows(one.path)]
        self.find(has_maps=True)

    def find(self, *, has_maps: bool) -> None:
        """Update the list of descriptors, and the list of mappings if it may have changed.

        `has_maps` says that a file is known to have been mapped, and forces a search for mappings.
        """
        before, self.descriptors = self.descriptors, descriptors(self._follows)
        if self.descriptors != before:
            self._runtimes.find()
        if has_maps or self.mapped or self.descriptors != before:
            self.mapped = mapped_files(self._follows)

    def flush_libraries(self) -> None:
        """Flush the files that libraries hold open. All ranks call this, since a parallel file's flush is collective.

        Raises
        ------
        UsageError
            A library cannot flush its file at this moment, for example within a database transaction.
        """
        self._states, refusals = {}, []
        for one in self.of_libraries:
            try:
                self._states[one.path] = one.flush()
            except UsageError as error:  # raise later: the other ranks wait for us in the next file's flush
                refusals.append(error)
        if refusals:
            raise refusals[0]

    def flush_streams(self) -> None:
        """Flush the buffers of C streams and Fortran units."""
        if self.descriptors:
            self._runtimes.flush()

    def positions(self) -> Positions:
        """Return the current positions in the open files. Flush the files first."""
        runs = {name: tracker.current() for name, tracker in libraries.trackers.items()}
        return Positions(tuple((one.path, one.offset) for one in self._streams()), self._states, runs)

    def _streams(self) -> list[Descriptor]:
        """Return the descriptors that we must reposition ourselves, because no adapter reopens their files."""
        reopened = tuple(one.path for one in self.of_libraries if one.close)
        return [one for one in self.descriptors if not one.path.startswith(reopened)]

    def earlier_names(self, saved: Positions, known: Mapping[str, str]) -> dict[str, str]:
        """Match the open files that have new names in this launch, such as a timestamped log, to the files in `saved`.

        The result maps each current path to the path at the boundary. It includes `known`, the pairs already matched.
        """
        now = [*(one.path for one in self._streams()), *(one.path for one in self.of_libraries)]
        then = [path for path in saved.paths if path not in known.values()]
        return {**earlier_names([path for path in now if path not in known], then), **known}

    def close(self, saved: Positions) -> None:
        """Before a rollback, close the libraries' files and any tracker run that differs from the saved one.

        All ranks call this.
        """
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
        """The paths of the files that libraries close before a rollback, and reopen after it."""
        return [one.path for one in self.of_libraries if one.close is not None and not one.needs_inode]

    def without_adapter(self, but: Container[str]) -> list[tuple[str, str]]:
        """Return the path and format of each open file that needs an adapter but has none, except those in `but`."""
        adapted = {one.path for one in self.of_libraries}
        others = (one for one in self.descriptors if one.path not in adapted and one.path not in but)
        return [(one.path, form) for one in others if (form := one.format())]

    @property
    def pinned(self) -> set[str]:
        """The files that cannot be closed. A rollback must restore their content in place, keeping the inode."""
        return {*self.mapped, *(one.path for one in self.of_libraries if one.needs_inode)}

    def reconnect(
        self, saved: Positions, names: Mapping[str, str], stay: Container[str], undone: Container[str]
    ) -> dict[int, int]:
        """After a rollback, point each descriptor at its restored file, at the saved offset.

        Parameters
        ----------
        saved
            The positions at the boundary.
        names
            The result of `earlier_names`.
        stay
            The files that were not rolled back. Their descriptors continue at the end of the file.
        undone
            The files that were rolled back.

        Returns
        -------
        dict
            The new offset of each descriptor.
        """
        waiting, offsets = list(saved.streams), {}
        for one in self._streams():
            path = names.get(one.path, one.path)
            place = next((place for place in waiting if place[0] == path), None)
            if place is not None:
                waiting.remove(place)
            elif path in undone and path not in saved.paths:
                # The loop had closed this file before the boundary, so it is complete. The rerun setup code has opened
                # it again, and whatever this descriptor still writes must not reach it.
                path = os.devnull
            with suppress(OSError):  # the loop had removed the file, or another thread has closed the descriptor
                one.connect(path, None if place is None or path in stay else min(place[1], os.path.getsize(path)))
                offsets[one.fd] = one.offset
        self._runtimes.seek(offsets)
        return offsets

    def disconnect(self) -> None:
        """Redirect all descriptors that write to outputs to ``/dev/null``."""
        for one in descriptors(self._follows):
            with suppress(OSError):  # another thread has closed it
                one.connect(os.devnull, None)

    def make_missing(self, saved: Positions) -> list[str]:
        """Create an empty file for each missing path that was open in `saved` and is open now. Return these paths."""
        missing = {one.path for one in self._streams() if not os.path.lexists(one.path)} & set(saved.paths)
        for path in missing:
            os.makedirs(os.path.dirname(path), exist_ok=True)
            os.close(os.open(path, os.O_WRONLY | os.O_CREAT, 0o666))
        return sorted(missing)

    def not_open_again(self, saved: Positions, names: Mapping[str, str]) -> set[str]:
        """Return the files that had a descriptor at the boundary `saved`, but have none in this launch."""
        now = {names.get(one.path, one.path) for one in self.descriptors}
        return {path for path, _ in saved.streams} - now - saved.of_libraries.keys()

    def reopen(self, saved: Positions, names: Mapping[str, str]) -> None:
        """After a rollback, let the libraries reopen their files and resume their runs. All ranks call this."""
        for one in self.of_libraries:
            path = names.get(one.path, one.path)
            if one.reopen is not None:
                one.reopen(path, saved.of_libraries.get(path))
        for name, tracker in libraries.trackers.items():
            if (run := saved.runs.get(name)) is not None:
                tracker.resume(run)
