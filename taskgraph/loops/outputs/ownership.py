"""Follow from the records which files are the job's own, and notice where somebody else has changed one. No I/O.

A file that is closed has the size and the time with which it was closed. One that is open is no larger and no more
recent than the job's own writes can have made it, and the library counts these. Whatever is found beyond that is
another writer's. Only of a file that is written unseen, as by a stream of C or a mapping, nothing is known meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from taskgraph.loops.outputs import reasons
from taskgraph.loops.outputs.records import CHILD, COMMIT, FINDS, START, Change, is_within, rebased

_UNCOUNTED = -1


class Standing(NamedTuple):
    """What is known of one file. A journal stores these as lists, so new fields go to the end.

    Attributes
    ----------
    is_ours
        The job has made or emptied it, and nobody else has changed it since.
    is_shared
        It was ours, until somebody else changed it. Or it may be ours, and the record that would say so is missing.
    is_changed
        A loop has changed it.
    writers
        The number of descriptors that write it.
    time, sizes
        The latest time with which a process has left it, and the sizes that it had at this tick of the clock.
    is_committed
        A call of `on_commit` has written it.
    extent, appended, until
        While it is open, its size is at most the sum of the first two, and its time at most the third. An `extent` of
        -1 says that its writes are not counted, and an `until` of 0 that none has been yet.
    is_cut
        It was truncated while it was open, so it may be much smaller than that sum.
    was_open
        A launch has ended without closing it.
    is_of_child
        A child process has made it.
    stamp
        That of its latest record, if it is known to exist.
    why_shared
        The reason for `is_shared`, unless that is the usual one.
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
        """Whether the file was seen. A record that makes it is no proof: the process may have died before it did."""
        return bool(self.sizes or self.stamp)

    def disturbance(self, size: int, time: int | None, *, is_running: bool = False) -> str:
        """Return why a file cannot be as the job has left it, or an empty text. A copy has no `time` to compare.

        While the job is running, a process may report a state that another one has since changed.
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
        # Another process may have come and gone since this one has looked at the file.
        size = 0 if is_emptied else max((record.size, *self.sizes))
        until = 0 if is_emptied else max(record.time, self.time)
        extent = size if record.at else _UNCOUNTED
        return self._replace(writers=1, extent=extent, appended=0, until=until, is_cut=False, was_open=False)

    def written(self, record: Change) -> Standing:
        """Return the standing after the writes of one descriptor."""
        if self.extent == _UNCOUNTED:
            return self
        extent, until = max(self.extent, record.size), max(self.until, record.time)
        return self._replace(extent=extent, appended=self.appended + record.offset, until=until)

    def measured(self, size: int) -> Standing:
        """Return the standing after a process has found the size of an open file. Its next writes count from there."""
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
        """Return the standing of a file that was found changed. One that has only lost something is still ours."""
        extent = _UNCOUNTED if self.extent == _UNCOUNTED else max(self.extent, size)
        found = self._replace(time=0, sizes=(), extent=extent, until=max(self.until, time))
        if why != reasons.DISTURBED:
            return found
        return found._replace(is_ours=False, is_shared=self.is_ours or self.is_shared, why_shared="")


_UNKNOWN = Standing()


class Observation(NamedTuple):
    """What a record shows.

    Attributes
    ----------
    standing
        That of the file which it changes.
    disturbance
        Why the file is not as the job has left it. Empty if it is.
    takes_lost_name
        Whether it gives a file the name of one that should have been there.
    """

    standing: Standing
    disturbance: str = ""
    takes_lost_name: bool = False


class Ownership:
    """The standing of each file after some records.

    Attributes
    ----------
    files
        By path.
    first
        The paths that the code before the loop makes, and whether a loop has removed each.
    """

    def __init__(self, files: Iterable[tuple[str, Standing]] = (), first: Iterable[tuple[str, bool]] = ()) -> None:
        self.files, self.first = dict(files), dict(first)
        self._at_rest: set[str] = set()

    def copy(self) -> Ownership:
        """Return one that takes other records than this one."""
        return Ownership(self.files.items(), self.first.items())

    def of(self, path: str) -> Standing:
        """Return the standing of a file."""
        return self.files.get(path, _UNKNOWN)

    def outputs(self, is_named: Callable[[str], bool]) -> set[str]:
        """Return the paths that the job has made its own, and that its loops have changed."""
        changed = ((path, one) for path, one in self.files.items() if one.is_changed)
        own = {path for path, one in changed if one.is_ours or one.is_shared or is_named(path)}
        return own | {path for path, is_removed in self.first.items() if is_removed}

    def end_launch(self) -> None:
        """Note that all processes have ended. The next record of each file has to find it just as they have left it."""
        self._at_rest = set(self.files)
        for path, standing in self.files.items():
            if standing.writers:
                self.files[path] = standing._replace(writers=0, was_open=True, time=0, sizes=())

    def disturb(self, path: str, why: str, size: int = 0, time: int = 0) -> None:
        """Note that a file was found changed."""
        self.files[path] = self.of(path).disturbed(why, size, time)

    def forget_state(self, path: str) -> None:
        """Note that a file may have any size and time, without the doing of somebody else."""
        if path in self.files:
            self.files[path] = self.files[path]._replace(time=0, sizes=(), extent=_UNCOUNTED, stamp=0)

    def take(self, record: Change, *, is_copy: bool = False) -> Observation:
        """Take in a record. In a copy of the run, the files have other times than an earlier launch gave them."""
        path, source = record.path, record.paths[-1]
        if why := self._disturbance(record, is_copy=is_copy):
            self.disturb(source, why, record.size, record.time)
        self._at_rest.difference_update(record.paths)
        old = self.of(source)
        takes_lost_name = record.kind in ("renamed", "made") and self.of(path).exists
        if record.kind in ("removed", "rmdir", "renamed", "moved", "gone"):
            self._take_away(record)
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

    def _take_away(self, record: Change) -> None:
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
    """Return the standing of a file after a record that leaves it its name. None: it stays as it is."""
    kind, in_loop, by_child = record.kind, record.phase != START, record.phase == CHILD
    seen = old._replace(is_changed=old.is_changed or in_loop, stamp=max(old.stamp, record.stamp))
    if kind == "new" and old.writers:  # several ranks make it together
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
