"""Run real MPI jobs from a test, and leave nothing behind.

A job gets an environment without the variables of other jobs, its own session and temporary directory, and a marker
that all its processes inherit (`taskgraph.testing.leftovers`). However the job ends, all its processes and files are
removed afterwards. It is an error if the job has not cleaned up after itself.
"""

from __future__ import annotations

import atexit
import os
import shutil
import signal
import subprocess
import tempfile
import textwrap
import time
import uuid
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from re import Match
from types import TracebackType
from typing import Self

from taskgraph.errors import TaskgraphError
from taskgraph.testing import mpirun
from taskgraph.testing.leftovers import (
    MARKER,
    SHARED,
    abandoned,
    end_all,
    leftovers,
    processes,
    ranks,
    shared_by,
    shared_files,
    waits,
)
from taskgraph.testing.transcript import JobTranscript

_SHOWN = 20_000


@dataclass(frozen=True, slots=True)
class Completed:
    """A job that has ended by itself. `status` is that of the launcher: it can be 0 although ranks were killed."""

    status: int
    stdout: str
    stderr: str
    seconds: float

    def __str__(self) -> str:
        return f"status {self.status} after {self.seconds:.1f} s\n{_quoted(self.stdout, self.stderr)}"


class JobHung(TaskgraphError):
    """A job did not end in time, or did not print the expected line. All its processes have been killed."""


class LeftBehind(TaskgraphError):
    """A job has ended but left processes or files behind. They have been removed.

    Attributes
    ----------
    left
        One line for each process and file.
    """

    def __init__(self, message: str, left: Sequence[str]) -> None:
        super().__init__(message)
        self.left = tuple(left)


class RunningJob:
    """A job that runs under ``mpirun``. The context manager kills and removes whatever is left of it.

    Attributes
    ----------
    pid
        The pid of the launcher.
    marker
        Value of the environment variable `MARKER` in every process of the job.
    tmp
        The job's own directory for temporary files.
    """

    def __init__(self, command: Sequence[str], env: Mapping[str, str], home: Path, cwd: Path | None) -> None:
        self._home = home
        self.tmp = home / "tmp"
        self.marker = env[MARKER]
        self._before = shared_files()
        self._known: frozenset[str] = frozenset()
        self._command = list(command)
        self._started = time.monotonic()
        self._process = subprocess.Popen(
            self._command,
            # In the directory that all tests share, a job would continue the one that an earlier test has stopped.
            env=dict(env) if cwd else {"TASKGRAPH_CHECKPOINT": "off", **env},
            cwd=cwd,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
            start_new_session=True,
        )
        self.pid = self._process.pid
        assert self._process.stdout is not None
        assert self._process.stderr is not None
        self._transcript = JobTranscript(self._process.stdout, self._process.stderr)
        atexit.register(self.end)  # if the test does not end the job

    @property
    def stdout(self) -> str:
        """What the job has printed on standard output so far."""
        return self._transcript.stdout

    @property
    def stderr(self) -> str:
        """What the job has printed on standard error so far."""
        return self._transcript.stderr

    def ranks(self) -> dict[int, int]:
        """Return the pid of each live rank."""
        return ranks(self.marker)

    def wait_for_line(self, pattern: str, timeout_s: float = 30.0) -> Match[str]:
        """Wait for a line that matches a regular expression, from any rank and on either stream.

        Lines that were printed before the call count too. Unless the launcher is Open MPI's, a rank has to flush its
        output.

        Raises
        ------
        JobHung
            No such line came within `timeout_s` seconds, or the job ended without it.
        """
        match = self._transcript.wait_for(pattern, timeout_s)
        if match is None:
            with suppress(subprocess.TimeoutExpired):  # the streams close shortly before the process ends
                self._process.wait(1)
            status = self._process.poll()
            self.end()
            what = f"in {timeout_s} s" if status is None else f"before the job ended with status {status}"
            raise JobHung(f"no line with {pattern!r} {what}\n{self._report()}")
        self._known |= shared_by(self.marker)
        return match

    def kill(self, number: int = signal.SIGKILL) -> None:
        """Send a signal to the launcher only."""
        self._known |= shared_by(self.marker)
        self._process.send_signal(number)

    def wait(self, timeout_s: float) -> bool:
        """Wait for the launcher. Return True if it ended within `timeout_s` seconds.

        Meanwhile, note which files in ``/dev/shm`` belong to the job.
        """
        deadline = time.monotonic() + timeout_s
        while (left_s := deadline - time.monotonic()) > 0:
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(min(left_s, 0.5))
                return True
            self._known |= shared_by(self.marker)
        return False

    def shared(self) -> frozenset[str]:
        """Return the names in ``/dev/shm`` that were seen to belong to the job."""
        return self._known

    def finish(self, timeout_s: float = 60.0, settle_s: float = 10.0) -> Completed:
        """Wait for the end of the job and check that it left nothing behind.

        Parameters
        ----------
        timeout_s
            Seconds within which the launcher must end.
        settle_s
            Seconds that processes and files may take to disappear after that.

        Raises
        ------
        JobHung
            The launcher did not end in time.
        LeftBehind
            Processes or files of the job were left after `settle_s` seconds.
        """
        if not self.wait(timeout_s):
            alive = [f"{one}, threads wait in {waits(one.pid)}" for one in processes(self.marker, self.pid)]
            self.end()
            summary = "\n".join([f"the job did not end in {timeout_s} s; its live processes:", *alive])
            raise JobHung(f"{summary}\n{self._report()}")
        seconds = time.monotonic() - self._started
        left = self.settle(settle_s)
        if not left and not self._transcript.close(settle_s):
            left = ["an unknown process has the job's output open"]
        self.end()
        if left:
            raise LeftBehind("the job left behind: " + "; ".join(left) + f"\n{self._report()}", left)
        return Completed(self._process.returncode, self.stdout, self.stderr, seconds)

    def leftovers(self) -> list[str]:
        """Describe the processes and files that the job has at this moment, one line each."""
        return leftovers(self.marker, session=self.pid, tmp=self.tmp, before=self._before, known=self._known)

    def end(self) -> None:
        """End the job if it still runs, kill its remaining processes and remove its files. May be called again."""
        self._known |= shared_by(self.marker)
        if self._process.poll() is None:
            # After SIGTERM the launcher removes its own files. It cannot do so if it is stopped.
            self._process.terminate()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(3)
        end_all(self.marker, self.pid)
        self._process.wait(10)
        self._transcript.close(5)
        for name in abandoned(self.marker, self._before, self._known) if self._home.exists() else ():
            _remove(SHARED / name)
        _remove(self._home)
        atexit.unregister(self.end)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.end()

    def settle(self, limit_s: float) -> list[str]:
        """Wait until nothing is left of the job, at most `limit_s` seconds. Return what is left, one line each."""
        deadline = time.monotonic() + limit_s
        while (left := self.leftovers()) and time.monotonic() < deadline:
            time.sleep(0.05)
        return left

    def _report(self) -> str:
        return f"command: {' '.join(self._command)}\n{_quoted(self.stdout, self.stderr)}"


def start(
    program: Path | str,
    *,
    ranks: int,
    args: Sequence[object] = (),
    env: Mapping[str, str] | None = None,
    ulfm: bool = False,
    flags: Sequence[str] = (),
    cwd: Path | None = None,
) -> RunningJob:
    """Start a job and return at once.

    Parameters
    ----------
    program
        A `Path` to a script, or the source of a script as a string. The source may be indented.
    ranks
        Number of MPI processes. There may be more of them than cores.
    args
        Arguments of the program.
    env
        Variables to set in the job's environment.
    ulfm
        Let the surviving ranks continue after the loss of a rank (Open MPI 5).
    flags
        More flags for ``mpirun``.
    cwd
        The directory to run in. The default is the current directory, where a job gets no default checkpoints.
    """
    home = Path(tempfile.mkdtemp(prefix="spmd-"))
    try:
        tmp = home / "tmp"
        tmp.mkdir()
        if isinstance(program, str):
            script = home / "program.py"
            script.write_text(textwrap.dedent(program), encoding="utf-8")
        else:
            script = program.resolve(strict=True)
        words = mpirun.command(ranks, [str(script), *map(str, args)], ulfm=ulfm, flags=flags)
        variables = {**mpirun.environment(os.environ, tmp), **(env or {}), MARKER: uuid.uuid4().hex}
        return RunningJob(words, variables, home, cwd)
    except BaseException:
        _remove(home)
        raise


def run(
    program: Path | str,
    *,
    ranks: int,
    args: Sequence[object] = (),
    env: Mapping[str, str] | None = None,
    timeout_s: float = 60.0,
    ulfm: bool = False,
    flags: Sequence[str] = (),
    cwd: Path | None = None,
) -> Completed:
    """Run a job to its end. Other parameters as for `start`, errors as for `RunningJob.finish`.

    Parameters
    ----------
    timeout_s
        Seconds within which the launcher must end.
    """
    with start(program, ranks=ranks, args=args, env=env, ulfm=ulfm, flags=flags, cwd=cwd) as job:
        return job.finish(timeout_s)


def _quoted(stdout: str, stderr: str) -> str:
    """Return only the last part of both streams, because a hung job may have printed a lot."""
    return f"--- stdout\n{stdout[-_SHOWN:]}\n--- stderr\n{stderr[-_SHOWN:]}"


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path, ignore_errors=True)
    else:
        path.unlink(missing_ok=True)
