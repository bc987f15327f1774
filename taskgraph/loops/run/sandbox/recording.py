"""Record what the setup code observes, so that it observes the same when it is repeated after a failure.

By then the loop has written files. A program that looks for its own restart file, or that numbers its output
directories, would take a different branch. So a task records which files were missing, what small files contained, and
what each directory listed. It also records the names of temporary files, the time, and the entropy from which unseeded
random number generators start.

Each observation is stored as an *answer* to a *question*, a string such as ``"names in /data"``. If a question is asked
several times, its answers are replayed in order.
"""

from __future__ import annotations

import errno
import io
import linecache
import os
import shutil
import stat
import tempfile
import threading
import time
import types
from collections.abc import Callable, Iterator, Mapping
from copy import copy
from datetime import date, datetime
from functools import partial
from typing import Any, TypeVar

import numpy as np

from taskgraph.core.system.file_clock import is_ambiguous
from taskgraph.core.system.memory_file import memory_file
from taskgraph.core.system.origin import frame_of_program, own_work
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import TaskId
from taskgraph.loops.run.sandbox.file_times import made_at
from taskgraph.loops.run.sandbox.undone_files import is_hidden, is_hiding, look_for, make_again, place_of
from taskgraph.state.outputs import file_events
from taskgraph.state.registry import patches
from taskgraph.state.registry.patches import When

T = TypeVar("T")

MOST_NAMES = 10_000
"""The listing of a directory with more entries than this is not recorded."""

MOST_BYTES = 4 << 20
"""The content of a larger file is not recorded. Recording also stops once the contents total four times this size."""

MOST_ANSWERS = 1000
"""The most answers recorded for one question. A busy-wait on the clock, for example, would otherwise add millions."""

CONTENT = "content of "
"""The prefix of the question for a file's content. The file's absolute path follows it."""

_STAT, _LSTAT, _LISTDIR, _SCANDIR, _MKDIR = os.stat, os.lstat, os.listdir, os.scandir, os.mkdir
_NAMES = tempfile._get_candidate_names  # type: ignore[attr-defined]


class Content(NamedTuple):
    """A file's modification time in nanoseconds, and its bytes, or None if it is too large or not a regular file.

    The time is -1 if a later change might not have altered it.
    """

    time: int
    data: bytes | None


Answers = dict[str, list[Any]]
"""The recorded answers to each question, in the order in which they were given."""


class Recording:
    """What a task's function has observed outside its loops.

    Parameters
    ----------
    known
        The answers from an earlier run of the function.

    Attributes
    ----------
    is_asked
        Whether observations are currently recorded and replayed, which is the case outside the loops.
    """

    def __init__(self, known: Mapping[str, list[Any]]) -> None:
        self.is_asked = True
        self._answers: Answers = {question: list(one) for question, one in known.items()}
        self._asked: dict[str, int] = {}
        self._to_save: Answers | None = None
        contents = (one for answers in known.values() for one in answers if isinstance(one, Content))
        self._num_bytes = sum(len(one.data or b"") for one in contents)

    def rename(self, former: str, question: str) -> None:
        """Move the answers of the question `former` to `question`, unless that already has answers."""
        if former in self._answers and question not in self._answers:
            self._answers[question] = self._answers.pop(former)

    @property
    def files(self) -> list[str]:
        """The files that the function has read."""
        return [question.removeprefix(CONTENT) for question in self._answers if question.startswith(CONTENT)]

    def once(self, question: str, find: Callable[[], T]) -> T:
        """Return the next recorded answer to `question`. If none is left, call `find`, and record its result."""
        answers = self._answers.setdefault(question, [])
        at = self._asked.get(question, 0)
        self._asked[question] = at + 1
        if at < len(answers):
            return answers[at]  # type: ignore[no-any-return]
        with own_work():
            found = find()
        if at < MOST_ANSWERS:
            answers.append(found)
            self._num_bytes += len(found.data or b"") if isinstance(found, Content) else 0
            self._to_save = None
        return found

    @property
    def has_room(self) -> bool:
        """Whether the recorded file contents are still below their size limit."""
        return self._num_bytes < 4 * MOST_BYTES

    def has_asked(self, beginnings: tuple[str, ...]) -> bool:
        """Return whether this run of the function has asked a question with one of the prefixes in `beginnings`."""
        return any(question.startswith(beginnings) for question in self._asked)

    def first(self, question: str) -> Any:
        """Return the first recorded answer to `question`, or None."""
        return next(iter(self._answers.get(question, ())), None)

    def forget(self, question: str) -> None:
        """Forget all answers to a question."""
        self._answers.pop(question, None)
        self._asked.pop(question, None)
        self._to_save = None

    def to_save(self) -> Answers:
        """Return the answers for a snapshot.

        Questions whose answers are all False are omitted. They only say that a file was not missing, and such a file is
        expected to exist on a restart too.
        """
        if self._to_save is None:
            self._to_save = {
                question: one for question, one in self._answers.items() if any(answer is not False for answer in one)
            }
        return self._to_save


def known_to(task: TaskId, answers: Mapping[TaskId, Recording]) -> Answers:
    """Return the answers for a task whose snapshot has none, given the recordings of this process's tasks.

    If the task has run in this process, these are its own answers. Otherwise they are the file contents that the other
    tasks recorded, since the task may read the same files.
    """
    if task in answers:
        return answers[task].to_save()
    contents = (one for other in answers.values() for one in other.to_save().items())
    return {question: found for question, found in contents if isinstance(found[0], Content)}


_of_threads: dict[int, Recording] = {}


def record_thread(thread: int, answers: Recording) -> None:
    """Record and replay the observations of `thread` with `answers`, until the job ends."""
    patches.apply(When.JOB, _OWN)
    _of_threads[thread] = answers


def stop_recording() -> None:
    """Stop recording and replaying for all threads. Call this after the job."""
    _of_threads.clear()


def _asked() -> tuple[Recording, types.FrameType] | None:
    """Return the thread's recording and the calling frame of the program, or None if this call is not recorded.

    A call is recorded if it is made outside the loops, by the program or on its behalf.
    """
    answers = _of_threads.get(threading.get_ident())
    if answers is None or not answers.is_asked:
        return None
    frame = frame_of_program()
    return None if frame is None else (answers, frame)


def _question(what: str, answers: Recording, frame: types.FrameType) -> str:
    """Return the question for an observation of type `what` in the current line of `frame`.

    The question contains the text of the line and not its number, because an edit further up changes the number.
    """
    code = frame.f_code
    with own_work():
        line = linecache.getline(code.co_filename, frame.f_lineno).strip()
    question = f"{what} in {code.co_name}:{line or frame.f_lineno}"
    answers.rename(f"{what} in {code.co_name}:{frame.f_lineno}", question)  # checkpoints of format 2 use the number
    return question


def has_repeated_time() -> bool:
    """Return whether this thread's task has called `time.time`, `datetime.now` or `utcnow` outside its loops.

    On a restart, these return the first run's time.
    """
    answers = _of_threads.get(threading.get_ident())
    return answers is not None and answers.has_asked(("time in ", "now in ", "utcnow in "))


def _refuse_missing(answers: Recording, path: Any) -> None:
    """Raise `FileNotFoundError` if the program did not find a file the first time."""
    place = place_of(path)
    if answers.once(f"is {place} missing", lambda: not _exists(place)):
        raise _missing(path)


def _missing(path: Any) -> FileNotFoundError:
    return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def _exists(path: str) -> bool:
    try:
        _LSTAT(path)
    except OSError:
        return False
    return not is_hidden(path)


def _content_of(path: str) -> Content:
    """Return the `Content` of a file, as it is now."""
    status = _STAT(path)
    if not stat.S_ISREG(status.st_mode) or status.st_size > MOST_BYTES:
        return Content(status.st_mtime_ns, None)
    stamp = -1 if is_ambiguous(status.st_mtime_ns) else status.st_mtime_ns
    with io.FileIO(path) as file:
        return Content(stamp, file.readall())


def earlier_content(path: Any) -> bytes | None:
    """Return the content that the program first read from a file, if that was changed or removed since, else None."""
    answers = _of_threads.get(threading.get_ident())
    if answers is None or not answers.is_asked or not isinstance(path, str | bytes | os.PathLike):
        return None
    place = place_of(path)
    content = answers.first(CONTENT + place)
    if content is None or (_exists(place) and _STAT(place).st_mtime_ns == content.time):
        return None
    # The file may only have been copied or touched, so compare its content. After a failure we skip this, because
    # reading a file that rolled-back steps wrote is refused.
    if not is_hiding() and _exists(place) and _content_of(place).data == content.data:
        return None
    return content.data  # type: ignore[no-any-return]


def _status_of(content: bytes) -> os.stat_result:
    """Return what `os.stat` returns for a file with this content."""
    file = memory_file("earlier")
    try:
        os.truncate(file, len(content))
        return os.fstat(file)
    finally:
        os.close(file)


def _looks(look: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `os.stat` or `os.lstat`, so that the program sees a file as it was before the rolled-back steps."""

    def looks(path: Any, *, dir_fd: int | None = None, **keywords: Any) -> Any:
        if dir_fd is not None or isinstance(path, int):
            return look(path, dir_fd=dir_fd, **keywords)
        if (asked := _asked()) is not None:
            _refuse_missing(asked[0], path)
            if (data := earlier_content(path)) is not None:
                return _status_of(data)
        elif is_hidden(path) and frame_of_program():
            raise _missing(path)
        else:
            look_for(path)
            file_events.note_stat(path)  # this function takes the place of the one that `hear_of_stats` installs
        return look(path, **keywords)

    return looks


def _on_audit_event(event: str, arguments: tuple[Any, ...]) -> None:
    """Handle an audit event: record or replay a read of a file, and record which files the program creates."""
    if event not in ("open", "os.remove", "os.rename") or not _of_threads:
        return
    path, other, *directories = arguments  # for `open`, the last two are the mode and the flags
    is_relative = event != "open" and any(one != -1 for one in (directories or [other]))
    if is_relative or not isinstance(path, str | bytes | os.PathLike) or (asked := _asked()) is None:
        return
    answers, _ = asked
    if event == "open" and other and "r" in other:
        _refuse_missing(answers, path)
        place = place_of(path)
        if answers.has_room and _exists(place):
            answers.once(CONTENT + place, lambda: _content_of(place))
    elif event == "open" and (other or directories[0] & os.O_CREAT):
        _note_made(answers, path)
    elif event != "open":
        answers.forget(_directory_question(path))
        if event == "os.rename":
            _note_made(answers, other)


def _note_made(answers: Recording, path: Any) -> None:
    """Record that the program has created the file `path`, and in which directory (see `has_removed`)."""
    answers.once(_directory_question(path), lambda: _time_of_directory(path))


def _directory_question(path: Any) -> str:
    """Return the question whose answer identifies the directory in which the program created the file `path`."""
    return f"directory of {place_of(path)}"


def _time_of_directory(path: Any) -> int:
    """Return when the directory of a file was created, which distinguishes it from its namesake on another host."""
    try:
        return made_at(os.fsencode(os.path.dirname(os.path.abspath(path))))
    except OSError:
        return 0


def has_removed(path: Any) -> bool:
    """Return whether the setup code created the file `path`, and the loop has since removed it."""
    answers = _of_threads.get(threading.get_ident())
    if answers is None or not isinstance(path, str | bytes | os.PathLike):
        return False
    place = place_of(path)
    return not _exists(place) and answers.first(_directory_question(path)) == _time_of_directory(path)


def _names_in(path: Any) -> list[str] | None:
    """Return the names that the program should see in a directory, or None if it should see the real listing."""
    if isinstance(path, int) or (not is_hiding() and _asked() is None):
        return None
    place = place_of(path or ".")

    def find() -> list[str] | None:
        names = _LISTDIR(place)
        return [one for one in names if not is_hidden(f"{place}/{one}")] if len(names) <= MOST_NAMES else None

    if (asked := _asked()) is None:
        return find() if frame_of_program() else None
    names = asked[0].once(f"names in {place}", find)
    return names and [
        one for one in names if _exists(f"{place}/{one}") or earlier_content(f"{place}/{one}") is not None
    ]


def _listdir(path: Any = ".") -> list[Any]:
    found, names = _LISTDIR(path), _names_in(path)
    if names is None:
        return found
    return [os.fsencode(one) for one in names] if isinstance(path, bytes) else list(names)


class _Entry:
    """Stands in for the `os.DirEntry` of a file that the loop has removed, but that the setup code should still see."""

    def __init__(self, path: Any, name: str) -> None:
        self.name: Any = os.fsencode(name) if isinstance(path, bytes) else name
        self.path = os.path.join(path, self.name)
        self.stat = partial(os.stat, self.path)

    def __fspath__(self) -> Any:
        return self.path

    def is_dir(self, **_: bool) -> bool:
        return False

    is_symlink = is_junction = is_dir

    def is_file(self, **_: bool) -> bool:
        return True


class _Entries:
    """Stands in for the result of `os.scandir`, and yields an entry for each of `names`."""

    def __init__(self, entries: Any, path: Any, names: list[str]) -> None:
        known = {os.fsdecode(one.name): one for one in entries}
        self._entries = iter([known.get(name) or _Entry(path, name) for name in names])
        self.close = entries.close

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return next(self._entries)

    def __enter__(self) -> _Entries:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _scandir(path: Any = ".") -> Any:
    found, names = _SCANDIR(path), _names_in(path)
    return found if names is None else _Entries(found, path or ".", names)


def make_directory(path: Any, *arguments: Any, **keywords: Any) -> None:
    """Like `os.mkdir`, but succeed if the directory exists only because a rolled-back step created it."""
    if keywords.get("dir_fd") is None and is_hidden(path) and stat.S_ISDIR(_LSTAT(path).st_mode) and frame_of_program():
        make_again(path)
    else:
        _MKDIR(path, *arguments, **keywords)


def _removes(remove: Callable[..., None]) -> Callable[..., None]:
    """Wrap `remove` so that it ignores a missing file after a failure, since a rolled-back step may have removed it."""

    def removes(path: Any, *arguments: Any, **keywords: Any) -> None:
        try:
            remove(path, *arguments, **keywords)
        except FileNotFoundError:
            if not is_hiding() or frame_of_program() is None:
                raise

    return removes


def _candidate_names() -> Iterator[str]:
    names: Iterator[str] = _NAMES()
    asked = _asked()
    if asked is None:
        return names
    answers, question = asked[0], _question("temporary name", *asked)
    return iter(lambda: answers.once(question, lambda: next(names)), None)


def recorded(what: str, function: Callable[..., T]) -> Callable[..., T]:
    """Wrap `function` so that its results are recorded and replayed. `what` names them in the question."""

    def returns(*arguments: Any, **keywords: Any) -> T:
        if (asked := _asked()) is None:
            return function(*arguments, **keywords)
        return copy(asked[0].once(_question(what, *asked), lambda: function(*arguments, **keywords)))

    return returns


def _clock(cls: type, name: str) -> Any:
    """Return a recorded version of a class method that reads the clock, such as `datetime.now`."""
    now = vars(cls)[name]
    return classmethod(
        recorded(name, lambda cls, *arguments, **keywords: now.__get__(None, cls)(*arguments, **keywords))
    )


_OWN: dict[str, Any] = {
    "os.stat": _looks(_STAT),
    "os.lstat": _looks(_LSTAT),
    "os.listdir": _listdir,
    "os.scandir": _scandir,
    "os.mkdir": make_directory,
    "os.remove": _removes(os.remove),
    "os.unlink": _removes(os.unlink),
    "shutil.rmtree": _removes(shutil.rmtree),
    "os.urandom": recorded("bytes", os.urandom),
    "tempfile._get_candidate_names": _candidate_names,
    "numpy.random.bit_generator.randbits": recorded("seed", np.random.bit_generator.randbits),  # type: ignore[attr-defined]
    "time.time": recorded("time", time.time),
    "time.strftime": recorded("date", time.strftime),
    "datetime.datetime.now": _clock(datetime, "now"),
    "datetime.datetime.utcnow": _clock(datetime, "utcnow"),
    "datetime.date.today": _clock(date, "today"),
}

file_events.listeners.append(_on_audit_event)
