"""Find the checkpoints from which a run may resume, the best first, and verify their files.

A store may never answer, so each access has a time limit. A store that fails says nothing about its checkpoints: the
access is repeated for a while, and then the run ends. Only damage lets a run pass over a checkpoint.
"""

from __future__ import annotations

import logging
import shlex
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from dataclasses import field
from typing import TypeVar

from taskgraph.checkpoints.inputs import ARGUMENTS, command_line, differences, is_only_longer
from taskgraph.checkpoints.reading import read_summary
from taskgraph.checkpoints.store import CheckpointStore
from taskgraph.config import Config
from taskgraph.errors import CheckpointDamaged, CheckpointTooNew, CheckpointUnavailable, UsageError
from taskgraph.frozen import frozen
from taskgraph.ids import Epoch, TaskId
from taskgraph.protocol.attempts import are_of_one_run
from taskgraph.protocol.checkpoints import Manifest, Name, in_order, inputs_of, is_extended

log = logging.getLogger(__name__)

T = TypeVar("T")

LIST_S = 60.0
"""How long the store may take to list its contents, in seconds."""
_NAMED = 5
"""How many differences an error message names."""
_SLOWEST = 1 << 20
"""The lowest accepted read rate of a store, in bytes per second."""


@frozen
class Candidates:
    """The checkpoints of unfinished work.

    Attributes
    ----------
    manifests
        Those to try, the best first.
    damaged
        Those whose manifests are damaged, each with the reason.
    is_extended
        Whether the first one is the final state of a job that now goes further.
    is_repeated
        Whether an earlier attempt of this run has finished the job.
    """

    manifests: tuple[Manifest, ...] = ()
    damaged: Mapping[Name, str] = field(default_factory=dict)
    is_extended: bool = False
    is_repeated: bool = False


def allow_fresh_start(
    store: CheckpointStore, config: Config, damaged: Mapping[Name, str], *, is_first: bool = True
) -> None:
    """Raise an error unless a job that has found no usable checkpoint may start from scratch.

    Parameters
    ----------
    damaged
        The checkpoints of unfinished work that were passed over, each with the reason.
    is_first
        Whether this is the first attempt of the run. A later one runs the jobs again that its program has finished.

    Raises
    ------
    CheckpointDamaged
        The job would abandon unfinished work, and was not told to.
    UsageError
        A checkpoint is required.
    """
    if damaged and config.resume != "never":
        name = max(damaged)
        raise CheckpointDamaged(
            f"job {store.job!r} has unfinished work at {store.url}, but none of its checkpoints can be used, such as "
            f"{name}: {damaged[name]}. They were left untouched. Restore their files, give this job another name=, or "
            "start from scratch with resume='never', which abandons the old state"
        )
    if config.resume == "require" and is_first:
        raise UsageError(
            f"resume='require', but {store.url} has no complete checkpoint of an unfinished job {config.name!r}"
        )


def refuse_too_new(store: CheckpointStore, too_new: Mapping[Name, str], instead: str = "") -> None:
    """Raise CheckpointTooNew if there are such checkpoints. They may be newer than all that can be read."""
    if too_new:
        name = max(too_new)
        raise CheckpointTooNew(
            f"checkpoint {name} of job {store.job!r} at {store.url} cannot be read: {too_new[name]}. Use the version "
            f"of taskgraph that wrote it{instead}"
        )


def candidates(store: CheckpointStore, config: Config, again: str | None = None) -> Candidates:
    """Return the checkpoints to try. Warn of those that cannot be used.

    Parameters
    ----------
    again
        The attempt, if it is not the first of its run. It always resumes from the checkpoints of the earlier ones.

    Raises
    ------
    UsageError
        The best checkpoint has another number of tasks or other inputs, or lies beyond the last epoch of this job.
    CheckpointError
        The store cannot be read, or has unfinished work in an unknown format.
    """
    if config.resume == "never" and again is None:
        return Candidates()
    found = ask(store, store.survey)
    manifests = [one for one in found.complete if again is not None and are_of_one_run(one.name.run, again)]
    is_repeated = any(one.origin in found.finished for one in manifests)
    if not manifests and config.resume != "never":  # else other runs have written the rest, before or in the meantime
        manifests = list(found.complete)
        afresh = ", or start from scratch with resume='never', which abandons the old state"
        refuse_too_new(store, found.unfinished(found.too_new), afresh)
    complete, damaged = in_order(manifests, found.finished, config.epochs), found.unfinished(found.damaged)
    extended = bool(complete) and is_extended(complete[0], config.epochs)
    if not complete and config.resume == "require":
        complete = [one for one in in_order(manifests, frozenset())[:1] if can_reopen(store, one, config)]
        extended = bool(complete)
    newest = complete[0].name.boundary if complete else -1
    incomplete = {name: "it was not completed" for name in found.incomplete if name.boundary > newest}
    for name, why in sorted((damaged | incomplete).items(), reverse=True):
        pass_over(store, name, why)
    is_afresh = not complete and not damaged and again is None
    if is_afresh and config.resume == "idempotent" and found.finished:
        _start_finished_job(store, config)
    elif is_afresh and ARGUMENTS in config.inputs and (manifests or incomplete):
        why = "has finished. To continue that run, pass resume='require'" if manifests else "has no complete checkpoint"
        log.warning("job %r starts from the beginning, because its last run %s", config.name, why)
    differs = difference(complete[0], config) if complete else None
    if differs is None:
        if complete and again is None:
            _compare_command_lines(complete[0], config)
        if complete and (former := ask(store, lambda: store.former_place(complete[0].name))):
            log.warning("job %r found its checkpoints in %s, but writes new ones to %s", store.job, former, store.url)
        usable = tuple(one for one in complete if _has_usable_tasks(one, config))
        return Candidates(usable, damaged, extended, is_repeated)
    there = f"checkpoint {complete[0].name} of job {config.name!r} at {store.url}"
    if extended and config.resume != "require":
        log.warning("the job starts from scratch, not from %s, the final state of the last run: %s", there, differs)
        return Candidates((), damaged)
    remedies = ["Use the same options to resume from it", "give this job another name="]
    if _misfit(complete[0], config) is None:
        if ARGUMENTS in config.inputs:
            remedies.insert(1, "set inputs= to only the arguments that must stay the same")
        remedies.append("accept the new inputs with resume='changed'")
    raise UsageError(
        f"{there} was written by a job with different options: {differs}. {', '.join(remedies)}, "
        "or start from scratch with resume='never', which abandons the old state"
    )


def _compare_command_lines(manifest: Manifest, config: Config) -> None:
    """Warn if a checkpoint was written with another command line. Raise `UsageError` if the job is strict."""
    before, now = manifest.arguments, command_line(config)
    if before is None or now is None or before == now or config.resume == "changed":
        return
    if manifest.epochs and config.epochs and is_only_longer(before, now, manifest.epochs, config.epochs):
        return
    message = (
        f"the command line is {shlex.join(now)!r} and was {shlex.join(before)!r} when checkpoint {manifest.name} of "
        f"job {config.name!r} was written. If this is a different computation, give it another name=, or start from "
        "scratch with resume='never'. If it is the same, confirm that with resume='changed', or set inputs= to the "
        "values that must stay the same"
    )
    if config.strict:
        raise UsageError(f"the job is strict, so it will not resume: {message}")
    log.warning("the job resumes, although %s", message)


def _start_finished_job(store: CheckpointStore, config: Config) -> None:
    """Warn, or raise `UsageError`, because a job with ``resume="idempotent"`` has finished, and is about to start."""
    if config.needs.calls_engine:  # its program would have ended by now, had it found the final state
        raise UsageError(
            f"job {config.name!r} has finished, but {store.url} has no readable checkpoint of it. resume='idempotent' "
            "keeps its results: give this job another name=, or replace it with resume='auto'"
        )
    log.warning(
        "job %r starts from the beginning, although it has finished: resume='idempotent' skips a program only if it "
        "ran to completion under 'taskgraph run', and its name=, checkpoint= and resume= are not computed at run time",
        config.name,
    )


def can_reopen(store: CheckpointStore, manifest: Manifest, config: Config) -> bool:
    """Return whether ``resume="require"`` takes the final state of a finished job, to return its results again.

    A loop must be able to get more steps. A graph must have no epoch left, or it would run beyond its ``shutdown``.
    """
    if not config.needs.saves_process:
        return manifest.final and (config.needs.repeats_its_end or config.epochs == manifest.name.boundary)
    summary = read_summary(store, manifest, 0) if manifest.final else None
    return summary is not None and summary.can_go_on


def _has_usable_tasks(manifest: Manifest, config: Config) -> bool:
    if config.needs.has_task_per_rank or (config.needs.redivides_state and config.resume == "changed"):
        return True
    return manifest.num_tasks == config.num_tasks or bool(config.other_ranks and not config.needs.recovers_in_place)


def _misfit(manifest: Manifest, config: Config) -> str | None:
    """Return a difference that the user cannot accept with ``resume="changed"``, if there is one."""
    if not _has_usable_tasks(manifest, config):
        remedy = " (resume='changed' accepts that)" if config.needs.redivides_state else ""
        return f"num_tasks is {config.num_tasks} and was {manifest.num_tasks}{remedy}"
    if config.epochs is not None and manifest.name.boundary > config.epochs:
        return f"epochs is {config.epochs}, but the job has already finished {manifest.name.boundary}"
    return None


def difference(manifest: Manifest, config: Config) -> str | None:
    """Return why a job with this configuration cannot resume from a checkpoint, or None if it can."""
    if misfit := _misfit(manifest, config):
        return misfit
    differ = differences(manifest.inputs, inputs_of(config)) if manifest.inputs else []  # format 1 has none
    if config.resume == "changed":
        return None
    more = [f"{len(differ) - _NAMED} more differ"] if len(differ) > _NAMED else []
    return "; ".join(differ[:_NAMED] + more) or None


def verified(store: CheckpointStore, manifest: Manifest, tasks: tuple[TaskId, ...], with_sizes: bool) -> Epoch | str:
    """Read and verify the files of tasks.

    Returns the epoch up to which ``committed`` had been called for all of them, or a description of the damage.

    Raises
    ------
    CheckpointError
        The store cannot be read.
    """

    def read() -> Epoch:
        if with_sizes:
            store.check(manifest)
        return min(_verify(store, manifest, tasks), default=manifest.name.boundary)

    limit_s = LIST_S + sum(manifest.sizes[task] for task in tasks) / _SLOWEST
    try:
        return store.patiently(
            lambda: within(limit_s, read, f"could not read the files of {manifest.name} from {store.url}")
        )
    except CheckpointDamaged as error:
        return str(error)


def _verify(store: CheckpointStore, manifest: Manifest, tasks: tuple[TaskId, ...]) -> Iterator[Epoch]:
    for task in tasks:
        with store.open_task(manifest, task) as reader:
            reader.verify()
            yield reader.head.delivered


def pass_over(store: CheckpointStore, name: Name, why: str) -> None:
    """Warn that a checkpoint is not used."""
    log.warning("checkpoint %s of job %r at %s is not used: %s", name, store.job, store.url, why)


def ask(store: CheckpointStore, access: Callable[[], T]) -> T:
    """Do a short access to a store, with a time limit, and again for a while if it fails. Raises CheckpointError."""
    return store.patiently(lambda: within(LIST_S, access, f"{store.url} did not respond"))


def within(limit_s: float, function: Callable[[], T], complaint: str) -> T:
    """Call a function that may never return. Raises CheckpointUnavailable if it has not returned in time."""
    answer: Future[T] = Future()

    def call() -> None:
        try:
            answer.set_result(function())
        except BaseException as error:
            answer.set_exception(error)

    threading.Thread(target=call, name="taskgraph-checkpoint-look", daemon=True).start()
    try:
        return answer.result(limit_s)
    except TimeoutError:
        raise CheckpointUnavailable(f"{complaint} within {limit_s:.0f} s") from None
