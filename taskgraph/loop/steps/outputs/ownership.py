"""Follow from the records which files are the job's own, and how it has left each. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from taskgraph.loop.steps.outputs.records import COMMIT, START, Change, is_within, rebased


class Standing(NamedTuple):
    """What is known of one file.

    Attributes
    ----------
    is_ours
        The job has made or emptied it, and nobody else has changed it since.
    is_shared
        It was ours, until somebody else changed it.
    is_changed
        A loop has changed it.
    writers
        The number of descriptors that write it. While there are any, or were at a death, its state is unknown.
    time, sizes
        The latest time with which a process has left it, and the sizes that it had at this tick of the clock.
    is_committed
        A call of `on_commit` has written it.
    """

    is_ours: bool = False
    is_shared: bool = False
    is_changed: bool = False
    writers: int = 0
    time: int = 0
    sizes: tuple[int, ...] = ()
    is_committed: bool = False

    def differs(self, size: int, time: int | None) -> bool:
        """Return whether the file is not as the job has left it. A copy of the file has no `time` to compare."""
        is_known = not self.writers and bool(self.sizes)
        return is_known and (size not in self.sizes or (time is not None and time > self.time))

    def has_moved_on(self, size: int, time: int) -> bool:
        """Return the same while the job runs. Then a process may report a state that another one has since changed."""
        return not self.writers and bool(self.sizes) and (time, size) > (self.time, max(self.sizes))

    def left(self, size: int, time: int) -> Standing:
        """Return the standing after a process has closed the file."""
        writers = max(self.writers - 1, 0)
        if time < self.time:
            return self._replace(writers=writers)
        sizes = (*self.sizes[-63:], size) if time == self.time else (size,)
        return Standing(self.is_ours, self.is_shared, self.is_changed, writers, time, sizes, self.is_committed)


_UNKNOWN = Standing()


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

    def disown(self, path: str) -> None:
        """Note that somebody else has changed a file."""
        old = self.of(path)
        self.files[path] = Standing(False, old.is_ours or old.is_shared, old.is_changed)

    def take(self, record: Change, *, is_copy: bool = False) -> tuple[bool, bool]:
        """Take in a record. Return whether it changes a file of ours, and whether somebody else has just changed it."""
        kind, path, in_loop = record.kind, record.path, record.phase != START
        source = record.paths[-1]
        is_disturbed = kind in ("open", "rewrite", "removed", "renamed") and self._is_disturbed(record, is_copy)
        if is_disturbed:
            self.disown(source)
        old = self.of(source)
        if kind in ("new", "made", "mkdir"):
            self.files[path] = Standing(True, False, in_loop, int(kind == "new"))
        elif kind in ("rewrite", "emptied"):
            self.files[path] = Standing(True, False, old.is_changed or in_loop, old.writers + (kind == "rewrite"))
        elif kind in ("open", "size", "bytes"):
            writers = old.writers + (kind == "open")
            self.files[path] = old._replace(is_changed=old.is_changed or in_loop, writers=writers)
        elif kind == "left" and path in self.files:
            self.files[path] = old.left(record.size, record.time)
        elif kind in ("ours", "shared"):
            sizes = (record.size,) if record.time else ()
            self.files[path] = Standing(kind == "ours", kind == "shared", in_loop, 0, record.time, sizes)
        elif kind in ("removed", "rmdir", "renamed", "moved"):
            self._take_away(record)
            return old.is_ours, is_disturbed
        if record.phase == COMMIT and path in self.files:
            self.files[path] = self.files[path]._replace(is_committed=True)
        if not in_loop and self.of(path).is_ours:
            self.first.setdefault(path, False)
        return self.of(path).is_ours, is_disturbed

    def _is_disturbed(self, record: Change, is_copy: bool) -> bool:
        old = self.of(record.paths[-1])
        if record.phase == START:
            return old.differs(record.size, None if is_copy else record.time)
        return old.has_moved_on(record.size, record.time)

    def _take_away(self, record: Change) -> None:
        source, in_loop = record.paths[-1], record.phase != START
        for path in [one for one in self.files if is_within(one, source)] if record.kind == "moved" else [source]:
            old = self.files.pop(path, _UNKNOWN)
            if in_loop and path in self.first:
                self.first[path] = True
            if source != record.path:
                self.files[rebased(path, source, record.path)] = old._replace(is_changed=old.is_changed or in_loop)
