"""Let the keeper collect the stacks of its ranks, even if a library holds their GIL.

Normally a rank's sidecar writes the stacks while it holds the GIL. The keeper sends a signal only to a rank whose
Python threads have stopped running. That is a last resort, because the handler reads the frames of all threads without
a lock, and can crash the process if one of them changes.
"""

from __future__ import annotations

import faulthandler
import json
import os
import secrets
import signal
import sysconfig
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType

from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.stacks import shorten
from taskgraph.core.system.files import open_private, write_atomically
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.processes import Process, kill
from taskgraph.ids import Rank

_SIGNAL = signal.SIGRTMAX - 4  # next to the signal of `taskgraph._native.process.exit_guard`
_LOOK_S, _WRITE_S = 0.5, 0.5
_STUCK_S = 2.5
"""If a rank has written no status for this many seconds, we assume that a library holds its GIL."""
_PATIENCE_S, _ANSWER_S = 4.0, 6.0
_PACKAGE = f"{Path(__file__).parents[3]}{os.sep}"


@contextmanager
def stacks_on_demand(directory: HostDir, index: int) -> Iterator[None]:
    """Install the signal handler through which `read_stacks` gets the stacks of a rank that is stuck."""
    path = _file(directory, index)
    with open(path.with_suffix(".new"), "ab", opener=open_private) as file:
        faulthandler.register(_SIGNAL, file)
        path.with_suffix(".new").rename(path)  # only now: without a handler, the signal would kill us
        try:
            yield
        finally:
            path.unlink(missing_ok=True)
            faulthandler.unregister(_SIGNAL)


class StacksOnRequest:
    """The periodic task of a rank's sidecar that writes the rank's stacks when the keeper asks for them.

    `suspended` returns the program's current frame while the main thread is running the engine in a greenlet.
    """

    needs_etcd = False

    def __init__(
        self, directory: HostDir, index: int, suspended: Callable[[], FrameType | None] = lambda: None
    ) -> None:
        self._suspended = suspended
        self._wanted, self._own = (_file(directory, index).with_suffix(one) for one in (".wanted", ".own"))

    def run(self, coordinator: Coordinator, now: float) -> float:
        """Write the stacks into the request file, if there is one. Holding the GIL keeps the frames from changing."""
        if not os.access(self._wanted, os.F_OK):
            return _LOOK_S
        with suppress(OSError), open(os.open(self._wanted, os.O_WRONLY), "wb") as file:
            faulthandler.dump_traceback(file)
            for frame, line in traceback.walk_stack(top) if (top := self._suspended()) else ():
                call = f'  File "{frame.f_code.co_filename}", line {line} in {frame.f_code.co_name}\n'
                file.write(call.encode("ascii", "backslashreplace"))
            file.flush()
            self._wanted.rename(self._own)
        return _LOOK_S

    def finish(self, coordinator: Coordinator) -> None:
        """Do nothing."""


def read_stacks(directory: HostDir, ranks: Mapping[int, Process]) -> dict[int, str]:
    """Return the stack of each rank, by its index on this host."""
    return {
        index: shorten(dump, _is_ours, _is_standard) if dump else "  did not respond to a signal"
        for index, dump in dump_stacks(directory, ranks, _PATIENCE_S).items()
    }


def dump_stacks(directory: HostDir, ranks: Mapping[int, Process], patience_s: float = 1.0) -> dict[int, str]:
    """Return the `faulthandler` dump of each rank that answers in time, by its index on this host."""
    files = {index: _file(directory, index) for index in ranks if _file(directory, index).exists()}
    began, dumps, signalled = time.monotonic(), dict[int, str](), dict[int, float]()
    with suppress(OSError):  # the directory is gone
        for file in files.values():
            file.with_suffix(".own").unlink(missing_ok=True)
            write_atomically(file.with_suffix(".wanted"), "")
        while (missing := files.keys() - dumps.keys() - signalled.keys()) and time.monotonic() < began + patience_s:
            time.sleep(0.05)
            for index in missing:
                if (own := files[index].with_suffix(".own")).exists():
                    dumps[index] = _text(own)
                elif _is_stuck(directory, index, time.monotonic() - began):
                    os.truncate(files[index], 0)
                    kill(ranks[index], _SIGNAL)
                    signalled[index] = time.monotonic()
        time.sleep(max(max(signalled.values(), default=0.0) + _WRITE_S - time.monotonic(), 0.0))
        dumps |= {index: _text(files[index]) for index in signalled}
    return dumps


def _text(path: Path) -> str:
    return path.read_text(encoding="utf-8", errors="replace")


def _is_stuck(directory: HostDir, index: int, waited_s: float) -> bool:
    """Return True if a library seems to hold the GIL of a rank.

    A rank that is not monitored writes no status. It counts as stuck if it has not answered the request in time.
    """
    try:
        return time.time() - directory.status_of(index).stat().st_mtime > _STUCK_S
    except FileNotFoundError:
        return waited_s > 1.5 * _LOOK_S


def ask_for_stacks(coordinator: Coordinator, hosts: int) -> dict[Rank, str]:
    """Ask the keepers for the stack of each rank. Raises CoordinatorError.

    This waits a few seconds for `hosts` keepers to answer. The ranks of the others are missing from the result.
    """
    token, answers = secrets.token_hex(8), list[dict[str, list[Rank]]]()
    coordinator.write(etcd_keys.ask_for(etcd_keys.JobRequest.STACKS, token).entries)
    deadline = time.monotonic() + _ANSWER_S
    while len(answers) < hosts and time.monotonic() < deadline:
        time.sleep(0.1)
        found = map(json.loads, coordinator.read(etcd_keys.STACKS).values())
        answers = [answer for asked, answer in found if asked == token]
    return {rank: text for answer in answers for text, ranks in answer.items() for rank in ranks}


def _file(directory: HostDir, index: int) -> Path:
    return directory.path / f"stack-{index}"


def _is_ours(file: str) -> bool:
    return file.startswith(_PACKAGE)


def _is_standard(file: str) -> bool:
    is_installed = "-packages/" in file
    is_of_python = file.startswith(("<frozen", sysconfig.get_path("stdlib"))) and not is_installed
    return is_of_python or "-packages/grpc/" in file
