"""Read the proof that a run has left, and compare it with the proof of a run without failures.

A *proof* is the record that the ranks write if ``TASKGRAPH_PROOF`` is set. It has their faults, recoveries, final
states and exit statuses.
"""

from __future__ import annotations

import json
import pickle
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Any

from taskgraph.core.protocol.ending import without_result
from taskgraph.core.protocol.faults import Fault, parse
from taskgraph.core.protocol.paths import differing
from taskgraph.core.snapshots.samples import ProvenContent
from taskgraph.ids import Epoch, Generation, Rank, TaskId
from taskgraph.testing.differences import Differences, in_values

_LOST = "all copies of task "
"""The beginning of the message of a job that has lost every copy of a task."""


class Comparison(Enum):
    """The verdict on a run with failures."""

    RIGHT = "right"
    LOST = "lost"
    """The job ended with the message that all copies of a task, or the result, are lost."""
    WRONG = "WRONG"
    HUNG = "HUNG"
    DIRTY = "DIRTY"
    """The run left processes or files behind."""


@dataclass(frozen=True, slots=True)
class State:
    """The state of a task when its `exit` was called.

    Attributes
    ----------
    digests
        The digest of each value, by its path.
    values
        The file with the values.
    """

    digests: Mapping[str, str]
    values: Path

    def content(self) -> Mapping[str, ProvenContent]:
        """Read the values."""
        with self.values.open("rb") as file:
            found: Mapping[str, ProvenContent] = pickle.load(file)
        return found


@dataclass(frozen=True, slots=True, kw_only=True)
class Proof:
    """What the ranks of one run recorded. If the program starts several jobs, this is about the last one.

    Attributes
    ----------
    hosts
        The host of each rank.
    tasks
        Number of tasks.
    backups
        Number of backups of each task.
    states
        The final states of each task. There is more than one if ``exit`` was called again after a failure.
    ends
        The status and the message that each rank ended with.
    hits
        The faults that fired, each with the point at which it did. Those of earlier jobs are included.
    generations
        For each generation, the longest time for which its recovery kept any rank from computing, in milliseconds.
    epochs
        The number of epochs of the longest job. In a loop program, the number of steps of all loops.
    has_steps
        Whether the program is a loop program.
    has_main_rank
        Whether the program continues after its job, on one rank that has the results.
    result_died_with
        The rank that held the result of a loop program, if it died after all tasks had ended.
    """

    hosts: tuple[str, ...]
    tasks: int
    backups: int
    states: Mapping[TaskId, tuple[State, ...]]
    ends: Mapping[Rank, tuple[int, str]]
    hits: tuple[tuple[str, str], ...]
    generations: Mapping[Generation, float]
    epochs: Epoch
    has_steps: bool = False
    has_main_rank: bool = True
    result_died_with: Rank | None = None

    @property
    def victims(self) -> frozenset[Rank]:
        """The ranks that the faults were meant to hit."""
        faults = [fault for text, _ in self.hits for fault in parse(text) if isinstance(fault, Fault)]
        names = list(dict.fromkeys(self.hosts))
        taken = {fault.rank for fault in faults if fault.rank is not None and fault.action != "kill-keeper"}
        hosts = {
            names[fault.host] if fault.host is not None else self.hosts[fault.rank or 0]
            for fault in faults
            if fault.action == "kill-host"
        }
        return frozenset(taken | {rank for rank, host in enumerate(self.hosts) if host in hosts})

    @property
    def ms_lost(self) -> float:
        """Milliseconds that all recoveries together took."""
        return sum(self.generations.values())


def read(directory: Path) -> Proof:
    """Read the files of all ranks of one run.

    Raises
    ------
    ValueError
        There are no files, so the job did not start.
    """
    lines: list[tuple[Rank, dict[str, Any]]] = []
    for path in sorted(directory.glob("rank-*.jsonl")):
        rank = int(path.name.split("-")[1].split(".")[0])
        lines += [(rank, json.loads(line)) for line in path.read_text(encoding="utf-8").splitlines()]
    of = {event: [(rank, line) for rank, line in lines if line["event"] == event] for event in _EVENTS}
    epochs = max((line["epochs"] for _, line in of["state"]), default=0)
    last_job = max((line["job"] for _, line in of["start"]), default=0)
    for event in ("start", "state", "end"):
        of[event] = [(rank, line) for rank, line in of[event] if line["job"] == last_job]
    if not of["start"]:
        raise ValueError("the job did not start, or the driver does not use taskgraph")
    first = of["start"][0][1]
    generations: dict[Generation, float] = {}
    for _, line in of["generation"]:
        generations[line["generation"]] = max(line["ms"], generations.get(line["generation"], 0.0))
    states: dict[TaskId, tuple[State, ...]] = {}
    for _, line in of["state"]:
        states[line["task"]] = (*states.get(line["task"], ()), State(line["digests"], directory / line["values"]))
    ends = {rank: (line["status"], line["message"]) for rank, line in of["end"]}
    results = {line["generation"]: rank for rank, line in of["state"] if line["task"] == 0 and line["has_steps"]}
    last = results[max(results)] if results else None
    return Proof(
        hosts=tuple(first["hosts"]),
        tasks=first["tasks"],
        backups=first["backups"],
        states=states,
        ends=ends,
        hits=tuple((line["fault"], line["point"]) for _, line in of["fault"]),
        generations=generations,
        epochs=epochs,
        has_steps=any(line["has_steps"] for _, line in of["state"]),
        has_main_rank=first.get("has_main_rank", True),
        result_died_with=None if last in ends else last,
    )


_EVENTS = ("start", "generation", "state", "fault", "end")


def judge_end(reference: Proof, proof: Proof | None) -> tuple[Comparison, str]:
    """Compare the end of a run with failures with that of the reference. Return the verdict and the reason."""
    if proof is None:
        return Comparison.WRONG, "the job did not start"
    if not proof.ends:
        return Comparison.WRONG, "no rank reached the end"
    messages = {message for _, message in proof.ends.values() if message}
    statuses = {status for status, _ in proof.ends.values()}
    if proof.result_died_with is not None:
        return Comparison.LOST, without_result(proof.result_died_with).message
    lost = [message for message in messages if message.startswith(_LOST)]
    if lost:
        alike = statuses == {1} and len(messages) == 1
        return (Comparison.LOST, lost[0]) if alike else (Comparison.WRONG, f"ranks disagree on the end: {proof.ends}")
    silent = set(range(len(proof.hosts))) - proof.ends.keys() - proof.victims
    if silent and not any(statuses):  # with a status that is not 0, the launcher may have killed the other ranks
        return Comparison.WRONG, f"ranks {_listed(silent)} did not reach the end, although no fault hit them"
    if statuses != {status for status, _ in reference.ends.values()}:
        return Comparison.WRONG, f"it ended with status {_listed(statuses)}: {'; '.join(sorted(messages))}"
    missing = [task for task in range(reference.tasks) if task not in proof.states]
    if missing:
        return Comparison.WRONG, f"no final state of tasks {_listed(missing)}"
    return Comparison.RIGHT, ""


def in_states(reference: Proof, proof: Proof) -> Differences:
    """Compare the final states of all tasks. Describe the first value that differs, and list the other tasks."""
    wrong: dict[TaskId, str] = {}
    remarks: dict[str, str] = {}
    for task, (expected, *_) in sorted(reference.states.items()):
        for found in proof.states.get(task, ()):
            for name, difference, incomparable in _in_state(expected, found):
                if incomparable:
                    remarks[name] = f"{name} of task {task} cannot be compared: {incomparable}"
                else:
                    wrong.setdefault(task, f"task {task}: {difference}")
    first = next(iter(wrong.values()), "")
    others = f"; other tasks that differ: {_listed(wrong.keys() - {min(wrong)})}" if len(wrong) > 1 else ""
    return Differences((first + others,) if wrong else (), tuple(remarks.values()))


def _in_state(expected: State, found: State) -> Iterator[tuple[str, str, str]]:
    """Yield each name whose digest differs, with the difference or with the reason why it cannot be compared."""
    if expected.digests == found.digests:
        return
    one, other = expected.content(), found.content()
    for name in differing(expected.digests, found.digests):
        if name not in one or name not in other:
            yield name, f"{name} exists only {'with' if name in other else 'without'} failures", ""
            continue
        yield name, in_values(one[name].leaves, other[name].leaves) or "", one[name].why or other[name].why


def _listed(some: Iterable[int]) -> str:
    return ", ".join(map(str, sorted(some)))
