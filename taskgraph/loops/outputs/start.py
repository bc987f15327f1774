"""Record what a program does to its files between the import of taskgraph and its first loop.

After a failure, this setup code runs again, and may empty or remove the job's results. Recording must therefore begin
at the import, before we know whether the program has a loop over `taskgraph.steps` at all. Graphs and `taskgraph.run`
thus pay for importing this module too, so it does not import `journal.py` or the code that undoes changes.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any

from taskgraph.config import from_environment
from taskgraph.core.system.invocation import working_directory
from taskgraph.core.system.mpi_finalize import is_job_running
from taskgraph.core.system.origin import own_work
from taskgraph.errors import UsageError
from taskgraph.loops.outputs import run_twice
from taskgraph.loops.outputs.logs import ChangeLogs
from taskgraph.loops.outputs.places import JournalPlaces
from taskgraph.loops.outputs.recorder import PAUSED, FileRecorder, is_child_of_rank
from taskgraph.loops.outputs.records import START, born_of, is_within
from taskgraph.loops.outputs.scope import scope, with_files
from taskgraph.loops.outputs.temporaries import Temporaries
from taskgraph.loops.outputs.written_files import WrittenFiles
from taskgraph.state.outputs.outlook import Outlook, is_worker, outlook


class ProgramStart:
    """Records the setup code. At the first loop, `taskgraph.loops.outputs.restore.OutputFiles` takes over.

    Attributes
    ----------
    root
        The working directory when taskgraph was imported.
    written, temporaries
        The small files and the temporary files whose content is stored in snapshots.
    on_write
        If set, it is called with each path that Python opens for writing or renames a file to.
    on_append
        If set, it is called with each path that Python opens to append, before that is recorded.
    appended
        The files in temporary directories that are tracked all the same, because steps append to them.
    recorder
        The recording library, or None if no changes are recorded.
    why_not
        The error that prevented recording. Empty if there was none.
    """

    def __init__(self) -> None:
        self.root = working_directory()
        self.written = WrittenFiles()
        self.temporaries = Temporaries(self.follows)
        self.on_write: Callable[[str], None] | None = None
        self.on_append: Callable[[str], None] | None = None
        self.places = JournalPlaces(self.root, os.environ)
        self.recorder: FileRecorder | None = None
        self.why_not = ""
        self.appended: list[str] = []
        self._named: list[str] = []
        self._rules = b""
        self._is_deferred = self._has_job = False

    def listen(self) -> None:
        """Begin recording the setup code. Content that it destroys is copied only if this launch might resume a job."""
        outputs, is_child = from_environment("outputs", os.environ), is_child_of_rank()
        if outputs is False or self.places.directory.name.startswith("of-taskgraph"):
            return
        # A worker that `multiprocessing` spawns imports the script again. Its changes are recorded as those of the
        # rank's child. If the worker turns out to have a loop of its own, `take_job` calls this method a second time.
        self._is_deferred = is_child and is_worker() and not self._is_deferred
        if self._is_deferred:
            return
        try:
            self.recorder = FileRecorder(self.root)
        except (OSError, AttributeError) as error:
            self.why_not = f"the library that records changes to files cannot be loaded: {error}"
            return
        with suppress(UsageError):  # if the program starts a job, the job reports this error
            self.follow(outputs, [])
            self.recorder.follow_children()
            places, settings = self.places, self.recorder.settings
            expected = Outlook.MAY_RESUME if places.directory.exists() else Outlook.STARTS
            journals = places.journals_at_start()
            if not journals and places.is_writable and not is_worker():
                expected = max(expected, outlook(os.environ, is_child=is_child))
            if expected is Outlook.STARTS:
                self.recorder.record_start(None)
                return
            places.begin_start()
            settings.born_ns = min(map(born_of, journals), default=time.time_ns())  # of any job that it may resume
            if places.is_writable and not is_worker() and (expected is Outlook.RESUMES or places.is_relaunch(journals)):
                self.begin_relaunch()
            self.recorder.record_start(places.start)

    def begin_relaunch(self) -> None:
        """Note that the code on the way to the saved step will find the files of an earlier launch."""
        assert self.recorder is not None
        self.recorder.settings.is_relaunch = True

        def is_first(path: str) -> bool:
            with self.unrecorded():
                return self.follows(path) and self.places.is_first_at(path)

        def made_by_job() -> set[str]:
            with self.unrecorded(), suppress(OSError):
                return self.places.made_by_job()
            return set()

        run_twice.allow_second_mkdir(is_first, made_by_job)

    @property
    def is_relaunch(self) -> bool:
        """Whether the program is repeating, on its way to a loop, code that an earlier launch has already run."""
        settings = None if self.recorder is None else self.recorder.settings
        return settings is not None and settings.phase == ord(START) and bool(settings.is_relaunch)

    def end(self) -> None:
        """Stop recording the setup code."""
        if self.recorder is not None:
            if self.is_relaunch:
                run_twice.end_second_mkdir()
            self.recorder.stop()

    def hear(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Handle an audit event."""
        self.written.hear(event, arguments)
        if self.recorder is not None:
            if not self._has_job and is_job_running():  # a graph or `taskgraph.run`, which have no journal
                self.end()
            if self.on_append and event == "open" and arguments[2] & os.O_APPEND and type(arguments[0]) is not int:
                self.on_append(os.fsdecode(arguments[0]))
            self.recorder.hear(event, arguments)
            if self.recorder.settings.phase:
                self.temporaries.hear(event, arguments, is_setup=self.written.is_listening)
        if self.on_write is not None and (event == "os.rename" or (event == "open" and arguments[2] & os.O_ACCMODE)):
            with suppress(TypeError):  # the argument is a descriptor, not a path
                self.on_write(os.path.realpath(os.fsdecode(arguments[event == "os.rename"])))

    def take_job(self) -> None:
        """Note that a loop over `taskgraph.steps` is about to start its job."""
        if self._is_deferred:
            self.listen()
        self._has_job = True

    def follow(self, outputs: object, own: list[str]) -> None:
        """Track the default paths and those in the option `outputs`, except taskgraph's `own` paths."""
        self._named = [os.path.realpath(one) for one in outputs] if isinstance(outputs, tuple) else []
        if self.recorder is not None:
            self._rules = scope(self.root, self._named, own)
            self.recorder.follow(self._rules)

    def follow_appended(self, paths: Iterable[str]) -> None:
        """Add to `appended`. The oldest files make room, and come back when they are opened again."""
        assert self.recorder is not None
        self.appended += [path for path in paths if not self.follows(path)]
        while len(rules := with_files(self._rules, self.appended)) > len(self.recorder.settings.scope):
            del self.appended[0]
        self.recorder.follow(rules)

    def follows(self, path: str) -> bool:
        """Return whether changes to `path` are recorded. The path must have its symbolic links resolved."""
        return self.recorder is not None and self.recorder.follows(path)

    def is_named(self, path: str) -> bool:
        """Return whether the option `outputs` names `path` or one of its parent directories."""
        return any(is_within(os.path.join(self.root, path), one) for one in self._named)

    @contextmanager
    def unrecorded(self) -> Iterator[None]:
        """Suspend recording for the calling thread within this context."""
        with own_work(), nullcontext() if self.recorder is None else self.recorder.phase(PAUSED):
            yield

    def leave_at_exit(self) -> None:
        """Remove this launch's start directory if the program exits before its loop without having changed any file."""
        if self.recorder is not None and not self._has_job and self.recorder.keeps_start:
            with self.unrecorded(), suppress(OSError):
                if not (self.places.has_journals or ChangeLogs(self.places.start).spans()):
                    self.places.end_start()
