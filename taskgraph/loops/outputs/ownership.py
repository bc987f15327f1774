"""Work out from the journal's records which files the job owns, and detect other writers. This module does no I/O.

A rollback must not destroy what somebody else wrote. We detect another writer, called a *disturbance*, by a file's size
and modification time (mtime):

- A closed file must still have the size and mtime with which the job closed it.
- An open file can be no larger and no newer than the job's own writes explain. The journal's C library counts those
  writes.
- Writes through a C stream or a memory mapping bypass the library and cannot be counted. No other writer can be
  detected while such a file is open.

The *standing* of a file is everything that the records so far say about it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from taskgraph.data_classes import NamedTuple
from taskgraph.loops.outputs import reasons
from taskgraph.loops.outputs.records import CHILD, COMMIT, FINDS, START, Change, is_within, rebased

_UNCOUNTED = -1


class Standing(NamedTuple):
    """What the records say about one file. Journals store a standing as a list, so add new fields at the end.

    Attributes
    ----------
    is_ours
        The job created or emptied the file, and nobody else has changed it since.
    is_shared
        The job owned the file until another writer changed it. Also true if the job may own the file, but the record
        that would prove it is missing.
    is_changed
        The job has changed the file after its setup code.
    writers
        The number of descriptors that have the file open for writing.
    time, sizes
        The latest mtime with which a process closed the file, and the sizes seen with that mtime. There can be several
        sizes, because mtimes only advance once per clock tick.
    is_committed
        A callback of `on_commit` has written the file.
    extent, appended
        While the file is open, its size is at most ``extent + appended``. `extent` is the larger of the initial size
        and the end of the furthest positioned write, or -1 if writes are not counted. `appended` is the number of bytes
        written in append mode.
    until
        While the file is open, its mtime is at most `until`. 0 means that no write has been counted yet.
    is_cut
        The file was truncated while open, so it may be much smaller than ``extent + appended``.
    was_open
        A launch ended without closing the file.
    is_of_child
        A child process created the file.
    stamp
        The timestamp of the file's latest record, if the file is known to exist. Otherwise 0.
    why_shared
        The reason for `is_shared`. Empty for the usual reason, `reasons.DISTURBED`.
    """

    is_ours: bool = False
    is_shared: bool = False
    is_changed: bool = False
    writers: int = 0
    time: int = 0
    sizes: tuple[int, ...] = ()
    is_committed: bool = False
    extent: int = _UNCOUNTED
    appended: int = 0
    until: int = 0
    is_cut: bool = False
    was_open: bool = False
    is_of_child: bool = False
    stamp: int = 0
    why_shared: str = ""

    @property
    def exists(self) -> bool:
        """Whether the file was seen to exist.

        A record that announces its creation is no proof, because the process may have died before creating it.
        """
        return bool(self.sizes or self.stamp)

    def disturbance(self, size: int, time: int | None, *, is_running: bool = False) -> str:
        """Return why the job's own writes cannot explain a file's `size` and mtime, or an empty string if they can.

        Parameters
        ----------
        time
            The mtime. None if it cannot be compared, because the run's directory was copied.
        is_running
            Whether the values were observed while the job was writing files. One process may then report values that
            another has since superseded, so only newer or larger values count as a disturbance.
        """
        if self.writers or self.was_open:
            is_larger = size > self.extent + self.appended
            is_later = time is not None and 0 < self.until < time
            return reasons.DISTURBED if self.extent != _UNCOUNTED and (is_larger or is_later) else ""
        if not self.sizes:
            return ""
        if is_running:
            return reasons.DISTURBED if (time or 0, size) > (self.time, max(self.sizes)) else ""
        if size < min(self.sizes):
            return reasons.SHORTER
        is_later = time is not None and time > self.time
        return reasons.DISTURBED if size not in self.sizes or is_later else ""

    def opened(self, record: Change) -> Standing:
        """Return the standing after a process has opened the file."""
        is_emptied = record.kind != "open"
        if self.writers:
            extent = self.extent if record.at else _UNCOUNTED
            return self._replace(writers=self.writers + 1, extent=extent, is_cut=self.is_cut or is_emptied)
        # Another process may have opened, written and closed the file since this one read its size and mtime.
        size = 0 if is_emptied else max((record.size, *self.sizes))
        until = 0 if is_emptied else max(record.time, self.time)
        extent = size if record.at else _UNCOUNTED
        return self._replace(writers=1, extent=extent, appended=0, until=until, is_cut=False, was_open=False)

    def written(self, record: Change) -> Standing:
        """Return the standing after a ``wrote`` record, which sums up the writes of one descriptor."""
        if self.extent == _UNCOUNTED:
            return self
        extent, until = max(self.extent, record.size), max(self.until, record.time)
        return self._replace(extent=extent, appended=self.appended + record.offset, until=until)

    def measured(self, size: int) -> Standing:
        """Return the standing after a process has read the `size` of the open file.

        If the file was truncated and has a single writer, later writes are counted from this size.
        """
        if self.is_cut and self.writers == 1 and self.extent != _UNCOUNTED:
            return self._replace(extent=size, appended=0, is_cut=False)
        return self

    def left(self, size: int, time: int) -> Standing:
        """Return the standing after a process has closed the file."""
        writers = max(self.writers - 1, 0)
        if time < self.time:
            return self._replace(writers=writers)
        sizes = (*self.sizes[-63:], size) if time == self.time else (size,)
        return self._replace(writers=writers, time=time, sizes=sizes)

    def disturbed(self, why: str, size: int, time: int) -> Standing:
        """Return the standing after an unexplained change. A file that is only shorter or missing is still ours."""
        extent = _UNCOUNTED if self.extent == _UNCOUNTED else max(self.extent, size)
        found = self._replace(time=0, sizes=(), extent=extent, until=max(self.until, time))
        if why != reasons.DISTURBED:
            return found
        return found._replace(is_ours=False, is_shared=self.is_ours or self.is_shared, why_shared="")


_UNKNOWN = Standing()


class Observation(NamedTuple):
    """What `Ownership.take` concludes from one record.

    Attributes
    ----------
    standing
        The standing of the file that the record changes.
    disturbance
        Why the file was not as the job had left it. Empty if it was.
    takes_lost_name
        Whether the record renames or links a file to a path where, by the earlier records, another file should still
        exist. Somebody else must have removed that other file.
    """

    standing: Standing
    disturbance: str = ""
    takes_lost_name: bool = False


class Ownership:
    """The standing of each file, updated record by record.

    Attributes
    ----------
    files
        The standings, by path.
    first
        For each path that the setup code creates or empties, whether later code has removed it.
    """

    def __init__(self, files: Iterable[tuple[str, Standing]] = (), first: Iterable[tuple[str, bool]] = ()) -> None:
        self.files, self.first = dict(files), dict(first)
        self._at_rest: set[str] = set()

    def copy(self) -> Ownership:
        """Return an independent copy, to which other records can be applied."""
        return Ownership(self.files.items(), self.first.items())

    def of(self, path: str) -> Standing:
        """Return the standing of a file."""
        return self.files.get(path, _UNKNOWN)

    def outputs(self, is_named: Callable[[str], bool]) -> set[str]:
        """Return the job's outputs: the files that it has changed or removed after its setup code.

        A file counts only if the job owns it, once owned it, or names it in ``outputs=`` (`is_named`).
        """
        changed = ((path, one) for path, one in self.files.items() if one.is_changed)
        own = {path for path, one in changed if one.is_ours or one.is_shared or is_named(path)}
        return own | {path for path, is_removed in self.first.items() if is_removed}

    def end_launch(self) -> None:
        """Note that all processes have ended. The next record of each file must find it exactly as they left it."""
        self._at_rest = set(self.files)
        for path, standing in self.files.items():
            if standing.writers:
                self.files[path] = standing._replace(writers=0, was_open=True, time=0, sizes=())

    def disturb(self, path: str, why: str, size: int = 0, time: int = 0) -> None:
        """Note that a file has a change that the job's writes do not explain."""
        self.files[path] = self.of(path).disturbed(why, size, time)

    def forget_state(self, path: str) -> None:
        """Forget the expected size and mtime of a file, so that no value counts as a sign of another writer."""
        if path in self.files:
            self.files[path] = self.files[path]._replace(time=0, sizes=(), extent=_UNCOUNTED, stamp=0)

    def take(self, record: Change, *, is_copy: bool = False) -> Observation:
        """Apply one record, and return what it shows.

        `is_copy` says that the run's directory was copied. The files then no longer have the mtimes that an earlier
        launch recorded.
        """
        path, source = record.path, record.paths[-1]
        if why := self._disturbance(record, is_copy=is_copy):
            self.disturb(source, why, record.size, record.time)
        self._at_rest.difference_update(record.paths)
        old = self.of(source)
        takes_lost_name = record.kind in ("renamed", "made") and self.of(path).exists
        if record.kind in ("removed", "rmdir", "renamed", "moved", "gone"):
            self._remove_or_rename(record)
            return Observation(old, why, takes_lost_name)
        if record.kind in ("unrecorded", "exchanged") and path:
            for one in [one for one in self.files if any(is_within(one, name) for name in record.paths)]:
                self.forget_state(one)
            if record.kind == "unrecorded" and not old.is_ours:
                self.files[path] = self.of(path)._replace(
                    is_shared=True, is_changed=True, why_shared=reasons.UNRECORDED
                )
        elif (new := _changed(old, record)) is not None:
            self.files[path] = new._replace(is_committed=True) if record.phase == COMMIT else new
            if record.phase == START and new.is_ours:
                self.first.setdefault(path, False)
        return Observation(self.of(path), why, takes_lost_name)

    def _disturbance(self, record: Change, *, is_copy: bool) -> str:
        source = record.paths[-1]
        old, is_running = self.of(source), source not in self._at_rest
        if record.kind == "disturbed":
            return reasons.DISTURBED
        if record.kind == "new":
            return reasons.MISSING if old.exists and not (is_running and old.writers) else ""
        if record.kind in (*FINDS, "removed", "renamed") or (record.kind == "left" and old.writers):
            time = None if is_copy and not is_running else record.time
            return old.disturbance(record.size, time, is_running=is_running)
        return ""

    def _remove_or_rename(self, record: Change) -> None:
        """Apply a record that removes or renames a file or a directory."""
        source, in_loop = record.paths[-1], record.phase != START
        for path in [one for one in self.files if is_within(one, source)] if record.kind == "moved" else [source]:
            old = self.files.pop(path, _UNKNOWN)
            if in_loop and path in self.first:
                self.first[path] = True
            if source != record.path:
                stamp = record.stamp if record.kind == "renamed" else old.stamp
                moved = old._replace(is_changed=old.is_changed or in_loop, stamp=stamp)
                self.files[rebased(path, source, record.path)] = moved


def _changed(old: Standing, record: Change) -> Standing | None:
    """Return a file's standing after a record that neither removes nor renames it, or None if nothing changes."""
    kind, in_loop, by_child = record.kind, record.phase != START, record.phase == CHILD
    seen = old._replace(is_changed=old.is_changed or in_loop, stamp=max(old.stamp, record.stamp))
    # Several ranks create the file at the same time.
    if kind == "new" and old.writers:
        return old.opened(record)
    if kind in ("new", "made", "mkdir"):
        made = Standing(is_ours=not by_child, is_changed=in_loop, is_of_child=by_child)
        return made.opened(record) if kind == "new" else made
    if kind in ("rewrite", "emptied"):
        is_ours = old.is_ours or not by_child
        own = seen._replace(is_ours=is_ours, is_shared=False, is_of_child=not is_ours, is_committed=False)
        own = own._replace(time=0, sizes=())
        return own.opened(record) if kind == "rewrite" else own
    if kind == "open":
        return seen.opened(record)
    if kind == "size":
        return seen.measured(record.size)
    if kind == "bytes":
        return seen
    if kind in ("ours", "shared"):
        sizes = (record.size,) if record.time else ()
        fact = Standing(kind == "ours", kind == "shared", in_loop, 0, record.time, sizes)
        return fact._replace(why_shared=record.other if kind == "shared" else "")
    return None if old is _UNKNOWN else _noted(old._replace(stamp=seen.stamp), record)


def _noted(old: Standing, record: Change) -> Standing | None:
    match record.kind:
        case "wrote":
            return old.written(record)
        case "left":
            return old.left(record.size, record.time)
        case "blind":
            return old._replace(extent=_UNCOUNTED)
        case "cut":
            return old._replace(is_cut=True)
    return None
