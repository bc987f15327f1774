"""Find the checkpoints from which a run may resume, the best first, and verify their files.

A store may never answer, so each access has a time limit. A store that fails says nothing about its checkpoints: the
access is repeated for a while, and then the run ends. Only damage lets a run pass over a checkpoint.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import field, replace

from taskgraph.config import Config
from taskgraph.core.checkpoints.loading import pass_over, refuse_too_new
from taskgraph.core.checkpoints.reading import read_summary
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.checkpoints.time_limits import LIST_S, ask, within
from taskgraph.core.protocol.attempts import are_of_one_run
from taskgraph.core.protocol.checkpoints import Manifest, Name, in_order
from taskgraph.core.stored.comparison import compare_options, has_usable_tasks
from taskgraph.core.stored.rules import Reason, StartAction, StartVerdict, decide
from taskgraph.core.stored.stored_job import StoredJob
from taskgraph.core.stored.wording import WordedVerdict, worded
from taskgraph.data_classes import dataclass
from taskgraph.errors import CheckpointDamaged, CheckpointError, UsageError
from taskgraph.ids import Epoch, TaskId

log = logging.getLogger(__name__)

_SLOWEST = 1 << 20
"""The lowest accepted read rate of a store, in bytes per second."""
_NO_STORED_JOB = worded(StartVerdict())


@dataclass(frozen=True, slots=True)
class Candidates:
    """The checkpoints that a job may start from.

    Attributes
    ----------
    manifests
        The checkpoints to try, the best first.
    damaged
        The checkpoints whose manifests are damaged, each with the reason.
    outcome
        What the job does with the first one.
    is_repeated
        Whether an earlier attempt of this run has finished the job.
    """

    manifests: tuple[Manifest, ...] = ()
    damaged: Mapping[Name, str] = field(default_factory=dict)
    outcome: WordedVerdict = _NO_STORED_JOB
    is_repeated: bool = False

    def outcome_with(self, used: Manifest | None) -> WordedVerdict:
        """Return the outcome, given the first checkpoint that has turned out to be intact."""
        if used is None:
            return worded(StartVerdict(reason=Reason.DAMAGED)) if self.manifests else self.outcome
        if self.outcome.verdict.action is StartAction.RETURN and not used.final:
            return worded(StartVerdict(StartAction.CONTINUE, Reason.LOST_FINAL))
        return self.outcome

    def lost_with(self, useless: Mapping[Name, str]) -> Mapping[Name, str]:
        """Return the unfinished work that a fresh start would abandon, given the checkpoints with damaged files."""
        return self.damaged if self.outcome.verdict.action is StartAction.RETURN else {**self.damaged, **useless}


def allow_fresh_start(
    store: CheckpointStore, config: Config, damaged: Mapping[Name, str], *, is_first: bool = True
) -> None:
    """Raise an error unless a job that has found no usable checkpoint may start from scratch.

    Parameters
    ----------
    damaged
        The checkpoints of unfinished work that were passed over, each with the reason.
    is_first
        False after a relaunch, and once an earlier job of the program has found its checkpoint. The store is then known
        to be the right one, and the program has only not come as far as this job.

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
    if config.resume == "require" and is_first and not config.has_default_checkpoint:
        raise UsageError(f"resume='require', but {store.url} has no complete checkpoint of job {config.name!r}")


def candidates(
    store: CheckpointStore,
    config: Config,
    again: str | None = None,
    compare: Callable[[StoredJob], StoredJob] = lambda job: job,
) -> Candidates:
    """Return the checkpoints to try. Warn of those that cannot be used.

    Parameters
    ----------
    again
        The id of the attempt, if this is a relaunch. It always resumes from the checkpoints of its earlier attempts.
    compare
        Adds the comparison of facts, tasks and files to that of the options (`JobNumber.compare`).

    Raises
    ------
    UsageError
        The job refuses its stored run.
    CheckpointError
        The store cannot be read, or has unfinished work in an unknown format.
    """
    if config.resume == "never" and again is None:
        try:
            found = within(LIST_S, store.survey, f"{store.url} did not respond")
        except CheckpointError:  # such a job does not depend on the store
            return Candidates()
        found = replace(found, damaged={}, too_new={}, incomplete=())
    else:
        found = ask(store, store.survey)
    own = [one for one in found.complete if again is not None and are_of_one_run(one.name.run, again)]
    if not own and config.resume != "never":  # a relaunch with checkpoints of its own ignores those of other runs
        afresh = ", or start from scratch with resume='never', which abandons the old state"
        refuse_too_new(store, found.unfinished(found.too_new), afresh)
    complete, damaged = in_order(own or found.complete, frozenset()), found.unfinished(found.damaged)

    outcome = worded(StartVerdict(reason=Reason.INCOMPLETE if found.incomplete and again is None else Reason.NEW))
    if complete:
        job = compare_options(complete[0], config, is_finished=complete[0].origin in found.finished)
        job = compare(replace(job, is_relaunched=bool(own) or (again is not None and config.resume != "never")))
        if job.is_finished and job.is_of_use:
            job = replace(job, can_reopen=can_reopen(store, job.manifest, config))
        outcome = worded(decide(job), job)
    elif config.resume == "idempotent" and config.needs.calls_engine and found.finished and not damaged and not again:
        raise UsageError(
            f"job {config.name!r} has finished, but {store.url} has no readable checkpoint of it. resume='idempotent' "
            "keeps its results: give this job another name=, or replace it with resume='auto'"
        )
    if (action := outcome.verdict.action) is StartAction.REFUSE:
        raise UsageError(f"checkpoint {complete[0].name} of job {config.name!r} at {store.url} {outcome.why}")

    usable = [one for one in complete if action is not StartAction.AFRESH and has_usable_tasks(one, config)]
    newest = usable[0].name.boundary if usable else -1
    incomplete = {name: "it was not completed" for name in found.incomplete if name.boundary > newest}
    for name, why in sorted((damaged | incomplete).items(), reverse=True):
        pass_over(store, name, why)
    if usable and (former := ask(store, lambda: store.former_place(usable[0].name))):
        log.warning("job %r found its checkpoints in %s, but writes new ones to %s", store.job, former, store.url)
    return Candidates(tuple(usable), damaged, outcome, any(one.origin in found.finished for one in own))


def can_reopen(store: CheckpointStore, manifest: Manifest, config: Config) -> bool:
    """Return whether a checkpoint is a final state from which the program can produce its results again.

    Each task of a loop must have run it to its end, and no message may pass from there into the code after it.
    """
    if not manifest.final or config.needs.results_from != "loops":
        return manifest.final
    if config.resume == "require":  # its ranks read the other summaries, and explain what is missing
        return (first := read_summary(store, manifest, 0)) is not None and first.can_go_on
    summaries = [read_summary(store, manifest, task) for task in range(manifest.num_tasks)]
    in_flight = [one.origin.get("in_flight_at_end") if one and one.can_go_on else None for one in summaries]
    return None not in in_flight and not sum(filter(None, in_flight))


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
