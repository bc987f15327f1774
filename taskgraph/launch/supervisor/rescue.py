"""Write the snapshots that the hosts hold of a job with `taskgraph.steps` as a checkpoint, without its program.

The ranks have ended, and no relaunch gets as far as their loop. Some processes on each machine run this together.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, TypeAlias, TypeVar

from taskgraph.checkpoints.candidates import candidates
from taskgraph.checkpoints.catalog import CheckpointCatalog, ResumePoint
from taskgraph.checkpoints.store import CheckpointStore
from taskgraph.checkpoints.task_files import TaskFiles
from taskgraph.config import Config
from taskgraph.engine.host.keeper_spec import KeeperSpec
from taskgraph.errors import CheckpointError, TaskgraphError
from taskgraph.ids import Epoch, Host, TaskId
from taskgraph.protocol.checkpoints import Name
from taskgraph.protocol.decision import Decision
from taskgraph.protocol.placement import assign
from taskgraph.protocol.resume_after_relaunch import InheritedSnapshots, first_decision_after_relaunch
from taskgraph.rank.start.inheritance import held_here, look_at
from taskgraph.snapshots.slots import SlotDir
from taskgraph.system.supervised import SupervisedAttempt

T = TypeVar("T")
Allgather: TypeAlias = Callable[[Any], list[Any]]


def rescue(attempt: SupervisedAttempt, member: int, allgather: Allgather) -> Epoch | None:
    """Write the newest boundary that the hosts hold of all tasks. Return that of the newest checkpoint, or None.

    Parameters
    ----------
    attempt
        The attempt that would come next. The checkpoint counts as one of it.
    member, allgather
        The number of this process, and how it exchanges a value with all others.

    Raises
    ------
    CheckpointError
        In all processes, if one of them has failed.
    """

    def together(work: Callable[[], T]) -> list[T]:
        try:
            answers = allgather(work())
        except (TaskgraphError, OSError) as error:
            answers = allgather(CheckpointError(str(error)))
        for failure in (one for one in answers if isinstance(one, CheckpointError)):
            raise failure
        return answers

    here = held_here(attempt)
    held = together(lambda: {host: (spec, look_at(directory, attempt)) for host, (directory, spec) in here.items()})
    specs = {host: spec for some in held for host, (spec, _) in some.items()}
    if not specs:
        return None
    spec = next(iter(specs.values()))
    assert spec.attempt is not None
    attempt, config = replace(attempt, job=spec.attempt.job), spec.config_for_rescue()
    store = CheckpointStore(str(config.checkpoint), config.name, patience_s=config.checkpoint_timeout_s)
    before = together(lambda: () if member else candidates(store, config, attempt.attempt_id).manifests[:1])[0]
    newest = before[0].name.boundary if before else None
    decision = _decide(attempt, config, {host: found for some in held for host, (_, found) in some.items()})
    if decision is None or decision.boundary <= (newest or 0):
        return newest
    name = Name(decision.boundary, attempt.attempt_id, decision.generation)
    writers = [_writer(task, decision, specs, held) for task in range(config.num_tasks)]

    numerics = next(filter(None, together(attempt.last_numerics)), None)

    def write() -> None:
        store.prepare(name)
        for host, (directory, _) in here.items():
            tasks = [task for task, writer in enumerate(writers) if writer == (host, member)]
            if not TaskFiles(store, SlotDir.open(directory.slots), config.num_tasks).write(name, tasks, lambda: True):
                raise CheckpointError(f"the snapshots on {host} are gone")

    def complete() -> None:
        origin = before[0].origin if before else name.run
        catalog = CheckpointCatalog(
            store, config, name.run, ResumePoint(decision=decision, run=name.run, origin=origin, numerics=numerics)
        )
        catalog.is_after_error = True  # it displaces no other
        sizes = store.sizes(name)
        history = {**dict(decision.earlier), name.generation: name.boundary}
        catalog.complete(name, history, tuple(sizes[task] for task in range(config.num_tasks)))

    together(write)
    together(lambda: None if member else complete())
    return name.boundary


def _decide(attempt: SupervisedAttempt, config: Config, held: Mapping[Host, InheritedSnapshots]) -> Decision | None:
    """Return where a relaunch on the hosts that hold snapshots would resume. None: a task has none."""
    names = list(held)
    hosts = [names[task % len(names)] for task in range(config.num_tasks)]
    layout = assign(config.num_tasks, hosts, 0, "buddy")
    found = first_decision_after_relaunch(attempt.number, dict(enumerate(hosts)), layout, held, had_begun=True)
    return found if isinstance(found, Decision) else None


def _writer(
    task: TaskId, decision: Decision, specs: Mapping[Host, KeeperSpec], held: Sequence[Mapping[Host, object]]
) -> tuple[Host, int]:
    """Return which process writes a task, from the snapshots of which host. Its own host knows of its last calls."""
    host = min(decision.holders[task], key=lambda host: (task not in specs[host].ranks, host))
    members = [member for member, some in enumerate(held) if host in some]
    return host, members[task % len(members)]
