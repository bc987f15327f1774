"""Watch the file accesses of this process, and report those that the program makes to `FILE_USE`.

One audit hook sees the accesses of the program, of libraries and of taskgraph. The call stack tells them apart. Going
outward from the access, the first of these frames decides:

- A function of the program, or our code that runs its deferred or pooled calls: the access is the program's.
- Any other code of ours, or an import: the access is ignored.
- Neither, as in a thread pool or an event loop: a library's thread makes the access on behalf of the program.

Some libraries also keep files for themselves, such as fonts. An access through one of them counts only if the
program has passed it that path.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache, wraps
from types import FrameType
from typing import Any

from taskgraph._native.state.interpreter import listen
from taskgraph.core.system.file_use import FILE_USE, Caller, is_for_update
from taskgraph.core.system.origin import has_own_files, is_of_program, is_own_work, own_work
from taskgraph.core.tasks.stored_code import refuse_foreign
from taskgraph.state.outputs import emptied_files
from taskgraph.state.outputs.program import PROGRAM
from taskgraph.state.registry import patches

listeners: list[Callable[[str, tuple[Any, ...]], None]] = []
"""The functions that get the name and the arguments of each audit event. Their exceptions reach the program."""

_STORING = "core.system", "core.etcd", "core.snapshots", "core.replicas", "core.checkpoints", "core.stored", "notices"
_WITH_ONLY_OWN_FILES = tuple(f"taskgraph.{name}" for name in _STORING)
"""The modules that open only taskgraph's files, whoever has called them."""
_FOR_PROGRAM = "taskgraph.core.tasks.on_commit", "taskgraph.loops.run.logs", "taskgraph.pools.effects"
_OF_OUTPUTS = (f"taskgraph.state.outputs.{name}" for name in ("ledger", "locks", "stash", "emptied", "rollback"))
_JOURNALS = "taskgraph.loops.outputs.", "taskgraph.state.outputs.emptied_files", *_OF_OUTPUTS
"""These keep copies of the program's files. They run within its calls, but their own accesses are not the program's."""
_PASSING_ON = "importlib.resources", "multiprocessing.pool", "taskgraph."
"""The modules that access files for their caller, although their packages also have files of their own."""
_NO_FILES = "/proc/", "/sys/", "/dev/"
_OF_SYSTEM = "/etc/", "/usr/", "/run/", os.path.expanduser("~/.")
"""Here a library's thread finds settings, certificates and credentials, which change without any effect on results."""

_WORD = re.compile(r"""(?<=")[^"]+(?=")|(?<=')[^']+(?=')|[^\s=<>|;&"'()]+""")
_APPENDED = re.compile(rf"""(?:>>|\btee +-a )\s*["']?({_WORD.pattern})""")

_shared_caller = lru_cache(256)(Caller)


def watch() -> None:
    """Install the audit hook, which calls the `listeners` and `refuse_foreign`. Python cannot remove a hook."""
    listen(_dispatch)


def _dispatch(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("code.__new__", "marshal.loads"):
        refuse_foreign(event, arguments)
        return
    if event == "open" and type(arguments[0]) is str and arguments[0].endswith(".pyc"):
        return  # each import would pay for all listeners, and thousands of them would fill their lists
    if (caller := sys._getframe().f_back) and str(caller.f_globals.get("__name__")).startswith(_WITH_ONLY_OWN_FILES):
        return  # examining our own files would slow a recovery down
    if event == "open" and arguments[2] & os.O_APPEND and PROGRAM.watch and PROGRAM.watch.appends_again(*arguments):
        return  # the listeners know the file
    for listener in listeners:
        listener(event, arguments)


def hear_of_stats() -> None:
    """Until the job ends, give the `listeners` an event "os.stat" if a file is looked for. Python has no such event."""

    def announcing(stat: Callable[..., os.stat_result]) -> Callable[..., os.stat_result]:
        @wraps(stat)
        def announce(path: Any, **options: Any) -> os.stat_result:
            if options.get("dir_fd") is None:
                note_stat(path)
            return stat(path, **options)

        return announce

    for row in "os.stat", "os.lstat":
        patches.wrap(patches.When.OUTPUTS, row, announcing)


def note_stat(path: object) -> None:
    """Give the `listeners` the event "os.stat"."""
    for listener in () if is_own_work() else listeners:
        listener("os.stat", (path,))


def path_read(event: str, arguments: tuple[Any, ...]) -> str | None:
    """Return the path that the program reads or looks for in an event, or None. It is empty for another program."""
    if event in ("subprocess.Popen", "os.system", "sqlite3.connect"):
        return "" if is_of_program_now(os.sep) else None
    is_read = event in ("os.stat", "os.listdir", "os.scandir") or (event == "open" and not arguments[2] & os.O_WRONLY)
    return path if is_read and is_of_program_now(path := _absolute(arguments[0] or ".")) else None


def note_open(path: str | bytes | os.PathLike[str], flags: int) -> None:
    """Announce that compiled code is about to open a file, which Python's audit events do not show.

    The file then counts among the inputs or outputs of a stored job, and gets its content back if the driver or `init`
    empties it again.

    Parameters
    ----------
    path
        The file.
    flags
        How it is opened, as for `os.open`. Only the access mode, ``os.O_TRUNC`` and ``os.O_EXCL`` matter.
    """
    if not is_own_work():
        _opened(_absolute(path), flags)
    emptied_files.note_open(path, flags)


def hear(event: str, arguments: tuple[Any, ...]) -> None:
    """Report an audit event to `FILE_USE`, if the program has caused it."""
    if is_own_work():
        return
    if event == "open":
        _opened(_absolute(arguments[0]), arguments[2], is_seen=True)
    elif event == "os.remove":
        _opened(_absolute(*arguments), os.O_TRUNC, is_unlinked=True)
    elif event == "os.truncate":
        _opened(_absolute(arguments[0]), os.O_WRONLY | os.O_TRUNC)
    elif event == "os.rename":
        _renamed(_absolute(*arguments[::2]), _absolute(*arguments[1::2]))
    elif event in ("subprocess.Popen", "os.system"):
        _passed_on(*(arguments[1:3] if event == "subprocess.Popen" else (["sh", "-c", arguments[0]], None)))
    elif event == "os.stat" and (watch := PROGRAM.watch) and watch.leftovers and watch.leftovers.may_be(arguments[0]):
        if _caller(path := _absolute(arguments[0])) is not None:
            watch.looks_for(path)
    elif event in ("os.listdir", "os.scandir"):
        directory = _absolute("." if arguments[0] is None else arguments[0])
        if _caller(directory) is not None:
            if PROGRAM.watch is not None:
                PROGRAM.watch.looks_for(directory)
            FILE_USE.lists(directory, _pattern())


def _opened(path: str, flags: int, *, is_seen: bool = False, is_unlinked: bool = False) -> None:
    if (caller := _caller(path)) is None:
        return
    PROGRAM.hear(path, flags, is_seen=is_seen, is_unlinked=is_unlinked)
    may_write = flags & (os.O_ACCMODE | os.O_TRUNC)
    if not may_write or is_for_update(flags):
        FILE_USE.reads(path, caller)
    if may_write:
        FILE_USE.writes(path, flags)


def _passed_on(command: Any, directory: Any) -> None:
    """Count the files on a command line as opened for an update: as inputs, unless they turn out to change.

    Only of a shell is it known to which files it appends.
    """
    with suppress(TypeError, ValueError):  # the call will say what is wrong
        words = list(map(os.fsdecode, [command] if isinstance(command, str | bytes | os.PathLike) else command))
        is_shell = len(words) == 3 and words[0].endswith("sh") and words[1] == "-c" and "cd " not in words[2]
        appended = set(_APPENDED.findall(words[2]) if is_shell else ())
        for name in appended:
            path = _absolute(os.path.join(os.fsdecode(directory or ""), name))
            _opened(path, os.O_WRONLY | os.O_APPEND, is_seen=True)
        # A word may itself be the command of a shell, or an option with a value.
        for name in {*words, *(part for word in words for part in _WORD.findall(word))} - appended:
            path = _absolute(os.path.join(os.fsdecode(directory or ""), name))
            if not path.startswith(_OF_SYSTEM) and os.path.isfile(path) and path != sys.executable:
                _opened(path, os.O_RDWR)


def _renamed(old: str, new: str) -> None:
    if not new or (caller := _caller(old)) is None:
        return
    with own_work():
        within = [os.path.join(folder, name)[len(old) :] for folder, _, names in os.walk(old) for name in names]
    for suffix in within or [""]:
        for path, flags in (old, os.O_RDONLY), (new, os.O_WRONLY | os.O_TRUNC), (old, os.O_TRUNC):
            PROGRAM.hear(path + suffix, flags, is_unlinked=True)
        FILE_USE.reads(old + suffix, caller)
        FILE_USE.writes(old + suffix)
        FILE_USE.writes(new + suffix)


def _absolute(path: Any, directory: int = -1) -> str:
    """Return the absolute path of a file, or an empty string for a descriptor, a device or a bad argument."""
    with suppress(TypeError, ValueError, OSError):
        parent = "" if directory == -1 else os.readlink(f"/proc/self/fd/{directory}")
        found = os.path.abspath(os.path.join(parent, os.fsdecode(path)))
        if not found.startswith(_NO_FILES) or found.startswith("/dev/shm/"):
            return found
    return ""


def _frames(frame: FrameType | None) -> Iterator[tuple[str, FrameType]]:
    while frame is not None:
        yield str(frame.f_globals.get("__name__")), frame
        frame = frame.f_back


def _caller(path: str) -> Caller | None:
    """Return the code through which the program is accessing a file, or None if the access is not the program's."""
    if not path:
        return None
    modules, entry = set(), None
    for module, frame in _frames(sys._getframe(1)):
        if module in _FOR_PROGRAM or is_of_program(module):
            functions = frozenset(one.f_code for name, one in _frames(frame) if is_of_program(name))
            break
        if module.startswith("importlib._bootstrap"):
            if frame.f_code.co_name != "get_data":  # which `pkgutil` calls too
                return None
        elif module.startswith(_JOURNALS) or (module.startswith("taskgraph.") and has_own_files(module)):
            return None
        elif not module.startswith(_PASSING_ON):
            modules.add(module)
            entry = frame
    else:
        functions = frozenset()
        if path.startswith(_OF_SYSTEM):
            return None
    if any(map(has_own_files, modules)):
        return _shared_caller(frozenset(), functions) if entry is not None and _is_given(path, entry) else None
    return _shared_caller(frozenset(modules), functions)


def _is_given(path: str, frame: FrameType) -> bool:
    """Return whether a function has a path among its variables, perhaps without the suffix that it adds."""
    values = [one for value in frame.f_locals.values() for one in (value if type(value) is tuple else [value])]
    given = {_absolute(one) for one in values if issubclass(type(one), str | os.PathLike)}
    return path in given or os.path.splitext(path)[0] in given


def is_of_program_now(path: str) -> bool:
    """Return whether an access to a file from here would be the program's, and not that of a tracker or a cache."""
    return not is_own_work() and _caller(path) is not None


def _pattern() -> str:
    """Return the pattern for which `glob` or `pathlib` is listing a directory. Other names there do not matter."""
    for module, frame in _frames(sys._getframe(1)):
        if not module.startswith(("taskgraph.", "glob", "pathlib")):
            break
        if frame.f_code.co_name in ("_glob1", "glob") and type(pattern := frame.f_locals.get("pattern")) is str:
            return "*" if "/" in pattern else pattern
    return "*"
