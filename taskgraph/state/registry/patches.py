"""Keep track of the functions of Python and of libraries that taskgraph patches to follow a program's state.

All such patches are listed in one table, so that they can be documented and undone. A *row* is the dotted name of a
patched object, and `When` is the period for which the patch applies. Other changes to the process, such as to how it
exits, are made where they are needed. ``docs/reference/patches.md`` lists both.

- Rule 1: this module patches only what is in the table. Adapters add the rows for their libraries.
- Rule 2: each patch is undone when its period ends, unless the program has patched the same name in the meantime.
- Rule 3: after its period, a replacement behaves like the original, because a module may still hold a reference to it.
"""

from __future__ import annotations

import sys
import types
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from functools import partial
from typing import Any

from taskgraph._native.state.interpreter import assign_attribute
from taskgraph.core.system.origin import REPLACEMENTS, imported


class When(Enum):
    """The period for which a patch applies."""

    ALWAYS = "From the import of a library on"
    IMPORT = "Outside of a job"
    FIRST_JOB = "From the first job on"
    GRAPH = "From the task builder of a graph to its last epoch"
    OUTPUTS = "While the files of tasks are watched"
    JOB = "During a job"
    FAILURE = "From a failure to the end of the job"
    RESTART = "While setup code is repeated"


# The comments in this table name the modules of `taskgraph.loops.run` that apply the rows below them.
_ROWS: dict[When, Iterable[str]] = {
    When.ALWAYS: (),
    When.IMPORT: (
        "_random.Random.seed", "_random.Random.getstate", "_random.Random.setstate",
        "numpy.random.bit_generator.randbits",
    ),
    When.FIRST_JOB: ("os._Environ.__setitem__", "os._Environ.__delitem__"),
    When.GRAPH: ("mpi4py.MPI.Comm", "mpi4py.MPI.Intracomm", "mpi4py.MPI.Topocomm"),
    When.OUTPUTS: (
        "concurrent.futures.Future.__init__", "threading.Thread.start", "os.stat", "os.lstat",
        "io.FileIO.writable", "io.FileIO.write", "io.FileIO.close", "io.FileIO.seek", "io.FileIO.readall",
    ),
    When.JOB: (
        # sandbox.recording
        "os.stat", "os.lstat", "os.listdir", "os.scandir", "os.mkdir", "os.remove", "os.unlink", "shutil.rmtree",
        "os.urandom", "tempfile._get_candidate_names", "numpy.random.bit_generator.randbits",
        "time.time", "time.strftime", "datetime.datetime.now", "datetime.datetime.utcnow", "datetime.date.today",
        # sandbox.standard_input, sandbox.executors, sandbox.world
        "sys.stdin.read", "sys.stdin.readline", "sys.stdin.readlines",
        "concurrent.futures.ThreadPoolExecutor.submit",
        "os._Environ.__getitem__", "mpi4py.MPI.Comm", "mpi4py.MPI.File", "mpi4py.MPI.Win",
        # comm.requests, comm.pkl5, run
        "mpi4py.MPI.Request", "mpi4py.MPI.Prequest",
        "mpi4py.util.pkl5.Comm", "mpi4py.util.pkl5.Request", "mpi4py.util.pkl5.Message",
        "mpi4py.MPI.Finalize", "signal.SIGINT",
        # process.late_imports, process.libraries.statics, process.exit_handlers, process.process_wide
        "builtins.__import__", "importlib.import_module", "ctypes.CDLL.__init__", "atexit.register", "os.O_APPEND",
        "logging.Logger.removeHandler",
    ),
    When.FAILURE: ("sys.stdin",),
    When.RESTART: (
        # sandbox.kept_files
        "builtins.open", "io.open", "tarfile.bltn_open", "numpy.lib._datasource._FileOpeners.__getitem__",
        "os.open", "os.truncate", "os.symlink", "os.link", "os.mkdir", "os.remove", "os.unlink", "os.rename",
        "os.replace", "shutil.rmtree", "tempfile._rmtree", "sqlite3.connect", "sqlite3.dbapi2.connect",
    ),
}  # fmt: skip

Wrap = Callable[[Any], Any]
"""Returns a replacement, given the original."""

TABLE: dict[When, dict[str, Wrap | None]] = {when: dict.fromkeys(rows) for when, rows in _ROWS.items()}
"""The rows for each period. A row that an adapter has added maps to its `Wrap`, and a built-in row to None."""

_undo: dict[When, dict[object, Callable[[], object]]] = {when: {} for when in When}


def add(when: When, row: str, wrap: Wrap) -> None:
    """Add a function of a library to the table. `apply` patches it if its module has been imported."""
    TABLE[when][row] = wrap


def apply(when: When, functions: Mapping[str, object]) -> None:
    """Install `functions`, which maps rows to replacements, and the adapters' patches for the same period.

    Rows that are already patched are left as they are.
    """
    for row, function in functions.items():
        wrap(when, row, partial(lambda function, original: function, function))
    for row, of_library in list(TABLE[when].items()):
        if of_library is not None:
            wrap(when, row, of_library)


def wrap(when: When, row: str, make: Wrap, name: str | None = None) -> None:
    """Replace the object that `row` names by ``make(original)``. With `name`, replace that attribute of the object."""
    path = row if name is None else f"{row}.{name}"
    place, _, name = path.rpartition(".")
    if path in _undo[when] or (owner := imported(place)) is None:
        return
    before, new = vars(owner).get(name, _MISSING), make(getattr(owner, name))
    note(when, row, partial(_restore, owner, name, before, new), path)
    if isinstance(new, types.FunctionType) and place in sys.modules:
        REPLACEMENTS.setdefault(new, path)
    assign_attribute(owner, name, new)


def note(when: When, row: str, undo: Callable[[], object], key: object = None) -> None:
    """Record how to undo a change that the caller makes itself. `key` distinguishes several changes for one row."""
    assert row in TABLE[when], f"{row} is not in the table"
    _undo[when].setdefault(row if key is None else key, undo)


def is_applied(when: When, path: str) -> bool:
    """Return whether `path` is currently patched for the period `when`."""
    return path in _undo[when]


def undo(*times: When) -> None:
    """Undo the patches of the given periods, each period's in reverse order."""
    for when in times:
        while _undo[when]:
            _undo[when].popitem()[1]()


_MISSING = object()


def _restore(owner: object, name: str, before: object, ours: object) -> None:
    if vars(owner).get(name) is ours and before is _MISSING:
        delattr(owner, name)
    elif vars(owner).get(name) is ours:
        assign_attribute(owner, name, before)
