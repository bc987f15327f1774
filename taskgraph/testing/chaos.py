"""Run a driver once without failures and many times with them, and compare everything that the user sees."""

from __future__ import annotations

import os
import random
import re
import shlex
import signal
import tempfile
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TextIO

from taskgraph.core.protocol.faults import Fault, draw
from taskgraph.errors import TaskgraphError, UsageError
from taskgraph.testing.differences import Differences, in_file, in_printed
from taskgraph.testing.leftovers import MARKER, SHARED, processes
from taskgraph.testing.outputs import Outputs, content_of
from taskgraph.testing.proofs import Comparison, Proof, in_states, judge_end, read
from taskgraph.testing.spmd import LeftBehind, RunningJob
from taskgraph.texts import shown_words

_OWN_FILES = re.compile(r"taskgraph-|ompi\.|openmpi-|prte|pmix|mpich")
"""Matches the names of temporary files of taskgraph and MPI. All other temporary files belong to libraries."""

_MORTAL = re.compile(r"this job ends when one of its ranks dies.*")

SETTLE_S = 15.0
"""Seconds that processes and files may take to disappear after the launcher has ended."""

_SHOWN = 30
"""The number of lines of standard error that are shown for a failing driver. The longest messages of mpirun fit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """One run with failures.

    Attributes
    ----------
    faults
        The faults to inject, in the syntax of ``TASKGRAPH_FAULTS``.
    why
        What was wrong; empty if the verdict is `Comparison.RIGHT`.
    remarks
        Differences that are worth knowing but not wrong, one line each.
    differs
        True if the run ended normally, but with a different result.
    proof
        What the ranks recorded; None if they recorded nothing.
    """

    number: int
    seed: int | None
    faults: str
    verdict: Comparison
    why: str
    remarks: tuple[str, ...] = ()
    differs: bool = False
    proof: Proof | None
    seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """What a user sees of one run, and what its ranks recorded.

    Attributes
    ----------
    verdict, why
        How the run ended. Its results have not been compared yet.
    status
        The exit status of the launcher.
    proof
        What the ranks recorded; None if they recorded nothing.
    printed, errors
        Standard output and standard error.
    keepers
        The logs of the keepers.
    written
        The files that the driver wrote, as a map from their original names to where they are now.
    remarks
        What is worth knowing but not wrong, one line each.
    """

    verdict: Comparison
    why: str
    seconds: float
    status: int
    proof: Proof | None
    printed: str
    errors: str
    keepers: str
    written: Mapping[str, Path]
    remarks: tuple[str, ...]

    def hides(self, message: str) -> bool:
        """Return True if a rank ended with this message, but no rank printed it."""
        known = self.proof is not None and any(message == known for _, known in self.proof.ends.values())
        return known and " ".join(message.split()) not in " ".join(self.errors.split())


@dataclass(frozen=True, slots=True)
class Reference:
    """The run without failures that other runs are compared with.

    Its files are in `home`, which is removed together with this object.
    """

    run: Run
    proof: Proof
    home: tempfile.TemporaryDirectory[str]


class _KeeperLogs:
    """The logs of a job's keepers. They are kept open because each keeper removes its log when it exits."""

    def __init__(self, job: RunningJob) -> None:
        self._job = job
        self._open: dict[str, TextIO] = {}

    def look(self) -> None:
        """Open the logs of keepers that have started since the last call."""
        for name in self._job.shared() - self._open.keys():
            with suppress(OSError):
                self._open[name] = (SHARED / name / "keeper.log").open(encoding="utf-8", errors="replace")

    def read(self) -> str:
        """Return the content of all logs."""
        return "\n".join(f"--- keeper of {name}\n{file.read()}" for name, file in sorted(self._open.items()))

    def close(self) -> None:
        """Close all logs."""
        for file in self._open.values():
            file.close()


@dataclass(frozen=True, slots=True, kw_only=True)
class Driver:
    """A driver and how to run it.

    Attributes
    ----------
    command
        The complete command line, launcher first.
    timeout_s
        Seconds after which a run counts as hung.
    keep
        A directory for the output and the proof of each run that went wrong. With None, they are not kept.
    environ
        The environment of the launcher.
    outputs
        The files that the driver writes.
    ignore
        Patterns that are removed from lines before they are compared.
    """

    command: Sequence[str]
    timeout_s: float = 120.0
    keep: Path | None = None
    environ: Mapping[str, str]
    outputs: Outputs = field(default_factory=lambda: Outputs(()))
    ignore: Sequence[re.Pattern[str]] = ()

    def reference(self) -> Reference:
        """Run the driver without failures.

        Raises
        ------
        TaskgraphError
            The driver fails although no fault was injected, so there is nothing to compare with.
        """
        home = tempfile.TemporaryDirectory(prefix="chaos-")
        run = self._run(Path(home.name), "")
        if run.proof is None and run.verdict is not Comparison.HUNG and not _names_launcher(self.command):
            raise UsageError(
                f"{self._shown_command()!r} starts no MPI ranks: put a launcher before "
                f"it, as in mpirun -n 4 {self._shown_command()}"
            )
        messages = [message for _, message in run.proof.ends.values() if message] if run.proof else []
        if run.proof is None or run.verdict is not Comparison.RIGHT or messages or not run.proof.ends:
            why = run.why or next(iter(messages), "the job did not start, or the driver does not use taskgraph")
            raise TaskgraphError(f"the driver fails even though no fault was injected: {why}{_last_lines(run.errors)}")
        if mortal := _MORTAL.search(run.errors):
            raise UsageError(mortal[0])
        return Reference(run, run.proof, home)

    def again(self, reference: Reference) -> Differences:
        """Run the driver without failures once more, and return how the two runs differ."""
        other = self.reference()  # keep the object: its files are removed with it
        return self._compared(reference, other.run)

    def trial(self, faults: str, reference: Reference, number: int = 0, seed: int | None = None) -> Trial:
        """Run the driver once with these faults, and compare the run with the reference."""
        with tempfile.TemporaryDirectory(prefix="chaos-", ignore_cleanup_errors=True) as home:
            run = self._run(Path(home), faults)
            verdict, why, differences = run.verdict, run.why, Differences()
            if verdict is Comparison.RIGHT:
                verdict, why = judge_end(reference.proof, run.proof)
            if verdict is Comparison.LOST and not run.status:
                verdict, why = Comparison.WRONG, f"the launcher returned 0, although {why}"
            if verdict is Comparison.LOST and run.hides(why):
                verdict, why = Comparison.WRONG, f"no rank printed that {why}"
            if verdict is Comparison.RIGHT:
                differences = self._compared(reference, run)
                if differences.wrong:
                    verdict, why = Comparison.WRONG, "\n".join(differences.wrong)
            if verdict is not Comparison.RIGHT:
                self._keep(Path(home), f"{verdict.value.lower()}-{number}", faults, why, run)
        return Trial(
            number=number,
            seed=seed,
            faults=faults,
            verdict=verdict,
            why=why,
            remarks=differences.remarks + run.remarks,
            differs=bool(differences.wrong),
            proof=run.proof,
            seconds=run.seconds,
        )

    def _compared(self, reference: Reference, run: Run) -> Differences:
        """Compare the results of a run: the final states of tasks, the printed lines, the files."""
        assert run.proof is not None
        one = reference.run
        printed = one.printed
        if reference.proof.generations:  # after a move, even the reference repeats lines
            printed = "\n".join(dict.fromkeys(printed.split("\n")))
        found = in_states(reference.proof, run.proof) | in_printed(printed, run.printed, self.ignore)
        for name in {**one.written, **run.written}:
            apart = in_file(name, _content(one.written.get(name)), _content(run.written.get(name)), self.ignore)
            repeats = tuple(text for text in apart.remarks if name in self.outputs.exact and " again: " in text)
            found |= Differences(repeats) if repeats else apart
        if one.status != run.status:
            found |= Differences((f"the launcher returned {run.status} with failures, {one.status} without them",))
        return found

    def _run(self, home: Path, faults: str) -> Run:
        """Run the driver once. `home` gets the proofs of the ranks and the files that the driver wrote."""
        for name in ("job", "proofs", "tmp", "written"):
            (home / name).mkdir()
        started = time.monotonic()
        with self._start(home, faults) as job, closing(_KeeperLogs(job)) as logs:
            verdict, why, status = self._watch(job, logs)
            seconds = time.monotonic() - started
            proof = None
            with suppress(ValueError):
                proof = read(home / "proofs")
            left = sorted(path.name for path in (home / "tmp").iterdir())
            own = [name for name in left if _OWN_FILES.match(name)]
            if own and verdict is Comparison.RIGHT:
                verdict, why = Comparison.DIRTY, "; ".join(f"file {name} in TMPDIR" for name in own)
            others = [name for name in left if name not in own]
            return Run(
                verdict=verdict,
                why=why,
                seconds=seconds,
                status=status,
                proof=proof,
                printed=job.stdout,
                errors=job.stderr,
                keepers=logs.read(),
                written=self.outputs.take(home / "written", home / "proofs"),
                remarks=(f"libraries left {', '.join(others)} in TMPDIR",) if others else (),
            )

    def _start(self, home: Path, faults: str) -> RunningJob:
        variables = {
            **self.environ,
            "TMPDIR": str(home / "tmp"),
            "TASKGRAPH_FAULTS": faults,
            "TASKGRAPH_PROOF": str(home / "proofs"),
            "PYTHONFAULTHANDLER": "1",  # for the stacks of a hung run: see `_dump_stacks`
            MARKER: uuid.uuid4().hex,
        }
        variables.pop("PYTHONUNBUFFERED", None)  # it splits lines, so that those of several ranks mix
        try:
            return RunningJob(list(self.command), variables, home / "job", None)
        except OSError as error:
            raise UsageError(f"{self.command[0]!r} cannot be run: {error.strerror}") from error

    def _watch(self, job: RunningJob, logs: _KeeperLogs) -> tuple[Comparison, str, int]:
        """Wait for the end of the job. Return how it ended, why, and the status of the launcher."""
        deadline = time.monotonic() + self.timeout_s
        while not job.wait(0.5):
            logs.look()
            if time.monotonic() > deadline:
                _dump_stacks(job)
                return Comparison.HUNG, f"it did not end in {self.timeout_s:.0f} s", 0
        try:
            return Comparison.RIGHT, "", job.finish(5.0, SETTLE_S).status
        except LeftBehind as error:
            return Comparison.DIRTY, "; ".join(error.left), 0

    def _shown_command(self) -> str:
        """Return the command without the texts among the arguments of its script."""
        script = next((at for at, word in enumerate(self.command) if word.endswith(".py")), 0)
        return shlex.join([*self.command[: script + 1], *shown_words(self.command[script + 1 :])])

    def _keep(self, home: Path, name: str, faults: str, why: str, run: Run) -> None:
        if self.keep is None:
            return
        self.keep.mkdir(parents=True, exist_ok=True)
        lines = [f"TASKGRAPH_FAULTS={shlex.quote(faults)} {self._shown_command()}", why]
        lines += ["--- stdout", run.printed, "--- stderr", run.errors, run.keepers]
        for path in sorted((home / "proofs").glob("*.jsonl")):
            lines += [f"--- {path.name}", path.read_text(encoding="utf-8")]
        (self.keep / f"{name}-{uuid.uuid4().hex[:4]}.txt").write_text("\n".join(lines), encoding="utf-8")


def _last_lines(errors: str) -> str:
    """Return the end of a driver's standard error, to append to a message; empty if the driver printed nothing."""
    lines = [line for line in errors.splitlines() if line.strip()][-_SHOWN:]
    return "\n".join(["; the last lines of its standard error:", *lines]) if lines else ""


def _content(path: Path | None) -> bytes | None:
    return None if path is None else content_of(path)


def draws(
    reference: Proof, seed: int, runs: int, kills: tuple[int, int], *, hosts: bool
) -> Iterator[tuple[int, list[Fault]]]:
    """Choose the faults of each run: yield its seed and its faults."""
    copies = reference.backups > 0 and len(set(reference.hosts)) > 1
    for number in range(runs):
        rng = random.Random(seed + number)
        count = rng.randint(*kills)
        options = {"at_end": reference.has_main_rank, "moves": bool(reference.generations)}
        faults = draw(rng, reference.hosts, reference.epochs, count, hosts=hosts, backups=copies, **options)
        yield seed + number, faults


_LAUNCHERS = frozenset({"mpirun", "mpiexec", "prterun", "srun", "taskgraph"})


def _names_launcher(command: Sequence[str]) -> bool:
    """Return True if a command starts ranks, or may do so: a shell script can call a launcher."""
    plain = Path(command[0]).name.startswith("python") or command[0].endswith(".py")
    return not plain or any(Path(word).name.partition(".")[0] in _LAUNCHERS for word in command)


def _dump_stacks(job: RunningJob) -> None:
    """Make the Python processes of a hung job print their stacks. This also ends them."""
    for process in processes(job.marker):
        if "python" in process.command:
            with suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGCONT)
                os.kill(process.pid, signal.SIGABRT)
    job.wait(3.0)
