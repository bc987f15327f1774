"""Watch what the tasks of this process do to files, and keep their records up to date."""

from __future__ import annotations

import io
import math
import os
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from taskgraph.core.system.file_use import MOST_FILES, open_files
from taskgraph.core.system.fingerprints import Stamp, stamp_of
from taskgraph.core.system.invocation import shown
from taskgraph.core.system.origin import own_work
from taskgraph.core.tasks.on_commit import epoch_of_call
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import TaskId
from taskgraph.state.outputs import streams
from taskgraph.state.outputs.background import Started, starter_of_thread
from taskgraph.state.outputs.emptied import size_of
from taskgraph.state.outputs.leftovers import Leftovers
from taskgraph.state.outputs.marks import CALLS, COMMITTED, EPOCHS, EXIT
from taskgraph.state.outputs.scope import OutputScope
from taskgraph.state.outputs.streams import OutputStream
from taskgraph.state.outputs.task_outputs import MOST_CONTENT, TaskOutputs, Turn
from taskgraph.state.registry import patches
from taskgraph.state.registry.gaps import Gap, GapReporter
from taskgraph.state.registry.patches import When

AFRESH = "Then start from the beginning with resume='never'"


class TaskTurn(NamedTuple):
    """A task in one of its turns. `unit` tells the epochs of a turn apart."""

    outputs: TaskOutputs
    turn: Turn
    unit: object


REOPEN = "Close it once it is created, and open it with mode 'a' in each epoch that writes"


class Undone(NamedTuple):
    """A file that undone turns have written whole: its stamp after the restore, and whether it existed before them."""

    stamp: Stamp | None
    existed: bool


def doubled(path: str, why: str) -> Gap:
    """Return the gap for a change that a repeat would make twice. `why` has the remedy as its second sentence."""
    change, _, remedy = why.partition(". ")
    return Gap(shown(path), f"{change} by work that has to be repeated", f"{remedy}. {AFRESH}")


def _still_open(files: dict[str, object]) -> dict[str, object]:
    return {path: files[path] for path in files.keys() & dict(open_files()).keys()} if len(files) > 100 else files


class OutputWatch:
    """Turns the file accesses of the program into records.

    Parameters
    ----------
    running
        Returns the task and the epoch whose code runs, or None between epochs.
    on_write
        Called before a write, since snapshots then have to include the records. It gets whether an epoch writes.

    Attributes
    ----------
    tasks
        The tasks that this rank runs. Empty while they are restored.
    exiting
        Returns the task whose ``exit`` runs. None until the last epoch is over. Only the appends of ``exit`` count as
        the task's, since they alone would show that it has run twice.
    has_written
        Whether any of them has written a file.
    has_updates
        Whether any has changed a file in a way that a rollback may not undo.
    calling
        The callback that is running.
    undone
        The files that a repeat must rewrite before it reads them, by real path.
    leftovers
        The files that the undone work of these tasks has created.
    restored
        The real paths of the files that the last restore has brought back.
    resized
        The files in which undone work has made an array grow, each with the last such epoch.
    """

    def __init__(
        self,
        scope: OutputScope,
        reporter: GapReporter,
        running: Callable[[], tuple[TaskId | None, int] | None],
        on_write: Callable[[bool], None],
    ) -> None:
        self._scope, self.reporter, self._running, self._on_write = scope, reporter, running, on_write
        self.tasks: dict[TaskId, TaskOutputs] = {}
        self.exiting: Callable[[], TaskId | None] | None = None
        self.calling: Started[TaskTurn] | None = None
        self.undone: dict[str, Undone] = {}
        self.resized: dict[str, int] = {}
        self.restored: set[str] = set()
        self.leftovers: Leftovers | None = None
        self._to_flush: dict[str, Callable[[], object]] = {}
        self._begun: dict[str, object] = {}
        self._shrunk: set[tuple[str, str]] = set()
        self._thread, self._pid, self._lock = threading.get_ident(), os.getpid(), threading.RLock()
        self._of_epochs: dict[TaskId, Started[TaskTurn]] = {}
        self._opened: dict[str, list[OutputStream]] = {}
        self._unclosed: dict[int, OutputStream] = {}
        self._handles: dict[TaskId | None, list[weakref.ref[Any]]] = {}
        self._units: dict[str, object] = {}
        self._read: set[str] = set()
        self._appended: dict[tuple[int, int, TaskId], str] = {}
        self._changed: set[TaskOutputs] = set()
        self.has_written = self.has_updates = self._has_late_appends = False

    # ---- who is writing ----

    def started(self) -> Started[TaskTurn] | None:
        """Return the work to which a future or a thread that begins now belongs."""
        if not self._is_own_thread():
            return starter_of_thread()
        if self.calling is not None or (writer := self.writer()) is None:
            return self.calling
        if (started := self._of_epochs.get(writer.outputs.id)) is None or started.writer.turn != writer.turn:
            started = self._of_epochs[writer.outputs.id] = Started(writer)
        return started

    def _is_own_thread(self) -> bool:
        return threading.get_ident() == self._thread or threading.current_thread().name.startswith("taskgraph-task")

    def writer(self) -> TaskTurn | None:
        """Return the task on whose behalf this thread runs, or None."""
        if not self.tasks or self.exiting is not None or os.getpid() != self._pid:
            return None
        if not self._is_own_thread():
            return self._writer_in_background()
        if self.calling is not None:
            return self.calling.writer
        return None if (running := self._running()) is None else self._epoch_of(*running)

    def _epoch_of(self, task: TaskId | None, epoch: object) -> TaskTurn:
        outputs = self.tasks.get(-1 if task is None else task) or next(iter(self.tasks.values()))
        return TaskTurn(outputs, (EPOCHS, outputs.interval), epoch)

    def _writer_in_exit(self, task: TaskId | None = None) -> TaskTurn | None:
        if self.exiting is None or not self.tasks or (threading.get_ident(), os.getpid()) != (self._thread, self._pid):
            return None
        running = self.exiting()
        return self._epoch_of(task if running is None else running, None)._replace(turn=(COMMITTED, EXIT))

    def _writer_in_background(self) -> TaskTurn | None:
        if (started := starter_of_thread()) is None:
            return None
        writer: TaskTurn = started.writer
        return writer if self.tasks.get(writer.outputs.id) is writer.outputs else None

    def _enter(self, writer: TaskTurn, path: str) -> str:
        """Prepare a change of a file, and return its name."""
        self._changed.add(writer.outputs)
        self.has_written = True
        self._on_write(writer.turn[0] == EPOCHS)
        return self._scope.name_of(path)

    def _appends_in_background(self, writer: TaskTurn, name: str) -> None:
        """Let snapshots wait for such work, since they need the file's length."""
        if self._is_own_thread():
            return
        self._has_late_appends = True
        if writer.turn[0] == EPOCHS and writer.turn[1] < writer.outputs.interval:
            why = "appended to by a thread after its epoch had ended. Wait for the thread within the epoch"
            writer.outputs.doubles(name, (EPOCHS, writer.outputs.interval), why)

    # ---- events of paths ----

    def reads(self, path: str) -> None:
        """Note that the program is about to read a file."""
        if (writer := self.writer()) is None:
            return
        if path in self.undone:
            self._check_read(path)
        if self._units.get(path) != (writer.turn, writer.unit):
            if len(self._read) >= MOST_FILES:
                self._read.clear()
            self._read.add(path)

    def looks_for(self, path: str) -> None:
        """Note that the program is about to list a directory, or to learn whether a file exists."""
        if self.leftovers and self.writer() is not None:
            with self._lock, own_work(), suppress(OSError):
                for removed in self.leftovers.remove(os.path.realpath(path)):
                    self.undone.pop(removed, None)

    def _check_read(self, path: str) -> None:
        undone = self.undone[path]
        if undone.stamp is not None and undone.stamp != stamp_of(path):  # another rank has written it again
            del self.undone[path]
        elif undone.existed:
            self._refuse_undone(path)

    def _refuse_undone(self, path: str) -> None:
        del self.undone[path]
        remedy = f"Keep what it holds in a variable of the task, or use a new file each time. {AFRESH}"
        self.reporter.report(Gap(shown(path), "read by repeated work, but has what the undone work wrote", remedy))

    def opens(self, path: str, flags: int, *, is_seen: bool, task: TaskId | None = None) -> bool:
        """Note that a file is about to be opened for writing. Return False if no task does that.

        `is_seen` is whether Python opens it, so that its writes can be seen. `task` is the task that is being built.
        """
        appends, is_whole = bool(flags & os.O_APPEND), bool(flags & (os.O_TRUNC | os.O_EXCL))
        if flags & os.O_EXCL:
            self.looks_for(path)
        writer = self.writer() or (self._writer_in_exit() if appends else None)
        self._begun.pop(path, None)
        if (self._scope.is_temporary(path) and not appends and writer) or (size := size_of(path)) < -1:
            return writer is not None
        with self._lock:
            # Appends to a file that this epoch has begun are part of writing it whole, unless it is new.
            if writer is not None and appends and self._units.get(path) == (writer.turn, writer.unit):
                record = writer.outputs.records.get(self._scope.name_of(path))
                is_whole = record is not None and "first" not in record.earlier
            elif writer is not None and is_whole:
                self.replaces(path)
                self._begun = self._begun if is_seen else {**_still_open(self._begun), path: writer}
            # A file that a thread writes whole is no handle of its task, although it may be open when the turn ends.
            if is_seen and not (writer is not None and is_whole and not self._is_own_thread()):
                self.expect(OutputStream(path, writer.outputs.id if writer else task, appends, max(size, 0), is_whole))
            if writer is not None and not is_whole:
                name = self._enter(writer, path)
                writer.outputs.opens(name, writer.turn, size, appends=appends and is_seen)
                self.has_updates |= not (appends and is_seen)
                if appends:
                    self._appends_in_background(writer, name)
                if appends and path in self.undone:  # it still has the wrong content, whatever its stamp will be
                    self.undone[path] = self.undone[path]._replace(stamp=None)
        return writer is not None

    def appends_again(self, path: object, mode: str | None, flags: int) -> bool:
        """Do quickly what `opens` does, if the task has last appended to the file through Python alone."""
        if mode is None or not self._appended or isinstance(path, int) or (writer := self.writer()) is None:
            return False
        try:
            status = os.stat(path)  # type: ignore[arg-type]
        except (OSError, ValueError):
            return False
        real = self._appended.get((status.st_dev, status.st_ino, writer.outputs.id))
        if real is None or not self._is_own_thread():
            return False
        self._opened.setdefault(real, []).append(
            OutputStream(real, writer.outputs.id, True, status.st_size, is_quiet=True)
        )
        return True

    def expect(self, stream: OutputStream) -> None:
        """Await the file object of a stream."""
        streams.listen(self._listener)
        if not (stream.appends or stream.stays_open):
            stream.end = 0
        self._opened.setdefault(stream.path, []).append(stream)

    def _listener(self) -> OutputWatch | None:
        return self if os.getpid() == self._pid and patches.is_applied(When.OUTPUTS, "io.FileIO.write") else None

    def replaces(self, path: str) -> bool:
        """Note that a file is about to get a new content. Return False if no task does that."""
        if (writer := self.writer()) is None or self._scope.is_temporary(path) or (size := size_of(path)) < -1:
            return writer is not None
        with self._lock:
            was_read = path in self._read
            self.has_updates |= was_read
            if was_read and path in self.undone:
                self._refuse_undone(path)
            self.undone.pop(path, None)
            self._forget_appends(path)
            self._read.discard(path)
            if len(self._units) >= MOST_FILES:
                self._units.clear()
            self._units[path] = writer.turn, writer.unit
            writer.outputs.replaces(self._enter(writer, path), writer.turn, size, was_read=was_read)
        return True

    def removes(self, path: str) -> bool:
        """Note that a file is about to be removed or renamed. Return False if no task does that."""
        if (writer := self.writer()) is not None and self._scope.name_of(path) in writer.outputs.records:
            with self._lock:
                self.has_updates = True
                writer.outputs.removes(self._enter(writer, path), writer.turn, size_of(path))
        self._read.discard(path)
        self._forget_appends(path)
        return writer is not None

    def _forget_appends(self, path: str) -> None:
        if path in self._appended.values():
            self._appended = {key: one for key, one in self._appended.items() if one != path}

    def writes_within(self, path: str, flush: Callable[[], object]) -> None:
        """Note that compiled code is about to change a file that it has open. `flush` makes the change reach it."""
        if (writer := self.writer()) is None or self._scope.is_temporary(path):
            return
        with self._lock:
            name, self._to_flush[path], self.has_updates = self._enter(writer, path), flush, True
            writer.outputs.opens(name, writer.turn, size_of(path), appends=False)
            if self._begun.get(path, writer) != writer:  # each restore loses the handle, so the program begins anew
                why = f"kept open since its creation, and emptied. {REOPEN}"
                writer.outputs.doubles(name, (EPOCHS, sys.maxsize), why)

    def doubles(self, path: str, why: str) -> None:
        """Note a change that a repeat would make twice."""
        if (writer := self.writer()) is not None and not self._scope.is_temporary(path):
            with self._lock:
                self.has_updates = True
                writer.outputs.doubles(self._enter(writer, path), writer.turn, why)

    def resizes(self, path: str, name: str, why: str, *, grows: bool) -> None:
        """Note that an array in a file grows or shrinks. It must not grow beyond what undone work has left."""
        if (writer := self.writer()) is None or self._scope.is_temporary(path):
            return
        if not grows:
            self._shrunk.add((path, name))
            return
        track, turn = writer.turn
        epoch = writer.unit if isinstance(writer.unit, int) else epoch_of_call(turn) if track == CALLS else turn
        if epoch <= self.resized.get(path, -1) and (path, name) not in self._shrunk:
            del self.resized[path]
            self.reporter.report(doubled(path, why))
        with self._lock:
            self.has_updates = True
            writer.outputs.resizes(self._enter(writer, path), writer.turn, epoch)

    # ---- events of file objects ----

    def stream_of(self, path: str) -> OutputStream | None:
        """See `StreamListener`."""
        with self._lock:
            if not (waiting := self._opened.get(path)):
                return None
            if len(waiting) == 1:
                del self._opened[path]
            stream = waiting.pop()
            self._unclosed[id(stream)] = stream
            return stream

    def _writer_of(self, stream: OutputStream) -> TaskTurn | None:
        """Return whose bytes a stream writes now. Those that are flushed between epochs count as its task's.

        That holds only for the worker's own thread. A task's thread that is no writer repeats its setup code, during
        which no file can be written, not even a ledger.
        """
        if self.exiting is not None:
            return self._writer_in_exit(stream.task) if stream.appends or stream.stays_open else None
        if (writer := self.writer()) is None and self.tasks and threading.get_ident() == self._thread:
            return self._epoch_of(stream.task, None)
        return writer

    def write(self, stream: OutputStream, raw: io.FileIO, write: Callable[[Any], int], data: Any) -> int:
        """See `StreamListener`."""
        if stream.is_whole or (writer := self._writer_of(stream)) is None:
            count = write(data)
            stream.end = raw.tell()
            return count
        with self._lock:
            outputs, name, data = writer.outputs, self._enter(writer, stream.path), memoryview(data).cast("B")
            size = os.fstat(raw.fileno()).st_size
            if stream.has_read and size <= MOST_CONTENT and not (stream.stays_open or stream.appends):
                outputs.replaces(name, writer.turn, size, was_read=True)
                stream.is_whole = True
                return write(data)
            self._catch_up(stream, raw, writer)
            if stream.appends or raw.tell() == size:
                return self._append(stream, raw, writer, write, data, size)
            outputs.overwrote(name)
            stream.has_overwritten = self.has_updates = True
            self._check_position(stream, writer)
            count = write(data)
            stream.end = raw.tell()
            return count

    def _append(
        self,
        stream: OutputStream,
        raw: io.FileIO,
        writer: TaskTurn,
        write: Callable[[Any], int],
        data: memoryview,
        size: int,
    ) -> int:
        """Record some bytes, and then append them to a file of `size` bytes."""
        outputs, name, stream.has_grown = writer.outputs, self._scope.name_of(stream.path), True
        self._appends_in_background(writer, name)
        self._check_position(stream, writer)
        before = outputs.appended(name, writer.turn, size + len(data), data)
        outputs.set_open(name, is_open=not stream.is_quiet, is_positioned=stream.has_sought and not stream.appends)
        count = 0
        try:
            count = write(data) or 0
        finally:
            stream.end = raw.tell()
            if count < len(data) or stream.end != size + count:  # the disk is full, or another writer was faster
                outputs.records[name].now = before
                outputs.appended(name, writer.turn, stream.end, data[:count])
                outputs.store(name)
        return count

    def _check_position(self, stream: OutputStream, writer: TaskTurn) -> None:
        """Note if what a stream writes in place depends on what it has written before."""
        if stream.has_overwritten and (stream.has_grown if stream.has_sought else stream.stays_open):
            how = "written both in place and at its end" if stream.has_sought else "overwritten without a seek"
            why = f"{how}. Seek to a position that follows from the epoch"
            writer.outputs.doubles(self._scope.name_of(stream.path), writer.turn, why)

    def _catch_up(self, stream: OutputStream, raw: io.FileIO, writer: TaskTurn) -> None:
        """Count the bytes that were appended to a stream without Python."""
        if (stream.appends or not stream.has_sought) and (end := raw.tell()) > stream.end:
            if end == os.fstat(raw.fileno()).st_size and (stream.appends or stream.stays_open):
                writer.outputs.appended(self._enter(writer, stream.path), writer.turn, end, end - stream.end)
                stream.has_grown, stream.is_quiet, stream.is_bypassed = True, False, True
            stream.end = end

    def has_moved(self, stream: OutputStream, raw: io.FileIO) -> None:
        """See `StreamListener`. NumPy seeks to the end of what it has written."""
        if raw.tell() != os.fstat(raw.fileno()).st_size:
            stream.has_sought = True
        elif stream.stays_open and (writer := self._writer_of(stream)) is not None:
            with self._lock, own_work():
                self._catch_up(stream, raw, writer)
                writer.outputs.set_open(self._scope.name_of(stream.path), is_open=True, is_positioned=stream.has_sought)

    def closes(self, stream: OutputStream, raw: io.FileIO) -> None:
        """See `StreamListener`."""
        self._unclosed.pop(id(stream), None)
        if stream.is_whole or (stream.is_quiet and raw.tell() == stream.end):
            return
        with self._lock, suppress(OSError):
            if (writer := self._writer_of(stream)) is not None:
                self._catch_up(stream, raw, writer)
                name, status = self._scope.name_of(stream.path), os.fstat(raw.fileno())
                writer.outputs.set_open(name, is_open=False, is_positioned=stream.has_sought and not stream.appends)
                self._appended.pop(key := (status.st_dev, status.st_ino, writer.outputs.id), None)
                if stream.appends and stream.has_grown and not stream.is_bypassed:
                    self._appended[key] = stream.path

    # ---- the end of a turn ----

    def end_turn(self, task: TaskId | None = None) -> None:
        """Bring the records up to date with all that a task has written so far, or with None all tasks."""
        if not (self._opened or self._unclosed or self._handles or self._changed):
            return
        with own_work():
            with self._lock:
                self._find_handles()
                handles, flushes, self._to_flush = self.handles(task), self._to_flush, {}
            # Not under the lock: another thread may hold that of the file, and wait for this one.
            for flush in (*(file.flush for file, _, _ in handles), *flushes.values()):
                with suppress(OSError, ValueError):  # the program gets the error when it writes or closes
                    flush()
            with self._lock:
                for _, raw, stream in handles:
                    self._note_flush(raw, stream)
                while self._changed:
                    self._changed.pop().read_contents()

    def _note_flush(self, raw: io.FileIO, stream: OutputStream) -> None:
        with suppress(OSError, ValueError):  # another thread may have closed it
            if (writer := self._writer_of(stream)) is not None:
                end = stream.end
                self._catch_up(stream, raw, writer)
                if stream.is_whole or stream.end != end:
                    name = self._enter(writer, stream.path)
                    if stream.is_whole:
                        writer.outputs.opens(name, writer.turn, raw.tell(), appends=True)
                    writer.outputs.set_open(name, is_open=True)
            stream.is_whole, stream.is_quiet, stream.stays_open, stream.end = False, False, True, raw.tell()

    def _find_handles(self) -> None:
        """Find the objects of the files that were opened in this turn, and are still open."""
        unknown = [*(stream for some in self._opened.values() for stream in some), *self._unclosed.values()]
        still_open = {stream.path for stream in unknown}
        still_open &= {path for path, is_writable in open_files() if is_writable} if unknown else set()
        if wanted := {stream.path for stream in unknown if not stream.is_bare} & still_open:
            known = {id(file) for file, _, _ in self.handles()}
            for file, raw in streams.file_objects(wanted):
                if id(file) not in known and (stream := streams.stream_of(raw, self)) is not None:
                    self._handles.setdefault(stream.task, []).append(weakref.ref(file))
        for stream in (one for waiting in self._opened.values() for one in waiting if one.appends):
            stream.is_bare = True
            self._count_by_size(stream, is_open=stream.path in still_open)
        self._unclosed = {}
        self._opened = {
            path: some[-1:] for path, some in self._opened.items() if some[-1].appends and path in still_open
        }

    def _count_by_size(self, stream: OutputStream, *, is_open: bool) -> None:
        """Count what a bare descriptor has appended."""
        if (writer := self._writer_of(stream)) is not None and stream.task is not None:
            name, size = self._enter(writer, stream.path), size_of(stream.path)
            record = writer.outputs.records.get(name)
            if (count := size - max(stream.end, record.now.end if record else 0)) > 0:
                writer.outputs.appended(name, writer.turn, size, count)
            writer.outputs.set_open(name, is_open=is_open)
            stream.end = size

    def handles(self, task: TaskId | None = None) -> list[tuple[Any, io.FileIO, OutputStream]]:
        """Return the open file objects that a task may use, or else all, each with its raw file and its stream."""
        found = []
        for opener in list(self._handles) if task is None else self._handles.keys() & {None, task}:
            files = ((file, streams.raw_of(file)) for ref in self._handles.pop(opener) if (file := ref()) is not None)
            for file, raw in files:
                if raw is not None and (stream := streams.stream_of(raw, self)) is not None:
                    self._handles.setdefault(opener, []).append(weakref.ref(file))
                    found.append((file, raw, stream))
        return found

    def wait_for_appends(self) -> bool:
        """Wait for the work that epochs have started, if any work has appended in the background. Return whether so."""
        for started in self._of_epochs.values() if self._has_late_appends else ():
            started.is_done(math.inf)
        return self._has_late_appends

    def close(self) -> None:
        """Let go of the job, since the driver's file objects may keep this object for long."""
        self._running, self._on_write = lambda: None, lambda is_in_epoch: None

    def forget_reads(self) -> None:
        """Begin a generation."""
        self._read, self._shrunk, self._units, self._of_epochs, self._appended = set(), set(), {}, {}, {}
