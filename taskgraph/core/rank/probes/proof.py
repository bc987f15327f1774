"""Write a *proof*: a log of a run's final states, failures and recoveries, for checking its results afterwards.

Each process writes one file, with one JSON object per line. Each line is a single unbuffered write, so it is not lost
if the process is killed. The line for a task's final state contains digests. It also names a file with the full values,
which are needed if the digests of two runs differ.
"""

from __future__ import annotations

import json
import os
import pickle
import time
from collections.abc import Iterable
from pathlib import Path

from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.faults import Fault
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.snapshots.samples import contents
from taskgraph.core.tasks.canonical import digest_of
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch, Rank


class ProofWriter:
    """Writes the file of one rank. An instance is a hook of `taskgraph.trace`.

    Parameters
    ----------
    directory
        An existing directory for the files.
    job
        The number of the job in its program.

    Raises
    ------
    UsageError
        The directory cannot be written to.
    """

    def __init__(self, directory: str, rank: Rank, job: int = 0) -> None:
        self._directory = Path(directory)
        path = self._directory / f"rank-{rank}.{os.getpid()}.jsonl"
        try:
            self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise UsageError(
                f"proof={directory!r} cannot be written to ({error}): use an existing, writable directory"
            ) from None
        self._job = job
        self._left_at = 0.0
        self._epoch: Epoch = 0
        self._has_steps = False

    def __call__(self, point: str, subject: object) -> None:
        """Record the event for a trace point that this rank has reached."""
        match point, subject:
            case "step", (_, int(before)):
                self._epoch, self._has_steps = before, True
            case "epoch", int(epoch) if not self._has_steps:
                self._epoch = epoch
            case "recovery.left", _:
                self._left_at = time.monotonic()
            case "recovery.restored", Decision() as decision:
                took_ms = 1000 * (time.monotonic() - self._left_at)
                self.write(
                    "generation",
                    generation=decision.generation,
                    ms=round(took_ms, 3),
                    boundary=decision.boundary,
                    dead=list(decision.dead),
                )
            case "exit", (int(generation), list(replicas)):
                self.states(generation, replicas)
            case "end", Ending() as ending:
                self.write("end", status=ending.status, message=ending.message, task=ending.task)

    def fault(self, fault: Fault, point: str, epoch: Epoch) -> None:
        """Record that a fault is about to be injected."""
        self.write("fault", fault=str(fault), point=point, epoch=epoch)

    def states(self, generation: int, replicas: Iterable[Replica]) -> None:
        """Record the state of tasks: the digests in a line, the values in a separate file for each task."""
        for replica in replicas:
            state = contents(replica)
            path = self._directory / f"{self._job}.{replica.id}.{generation}.{os.getpid()}.state"
            with path.open("wb") as file:
                pickle.dump(state, file, protocol=5)
            digests = {name: digest_of(content.leaves) for name, content in state.items()}
            self.write(
                "state",
                task=replica.id,
                generation=generation,
                epochs=self._epoch + 1,
                has_steps=self._has_steps,
                digests=digests,
                values=path.name,
            )

    def write(self, event: str, **fields: object) -> None:
        """Write an event as one line."""
        line = json.dumps({"event": event, "job": self._job, "pid": os.getpid(), "at": time.time(), **fields})
        os.write(self._file, line.encode() + b"\n")
