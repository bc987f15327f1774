"""`taskgraph.pool`."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from typing import Any, TypeVar, cast

from taskgraph.config import from_environment
from taskgraph.core.definition import JobDefinition
from taskgraph.core.program_needs import ProgramNeeds
from taskgraph.core.protocol.pulse import OwnProgress
from taskgraph.core.system.launcher import Launched, detect
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.errors import UsageError
from taskgraph.graph.generators import JobKey, key_of_script
from taskgraph.graph.job import Job
from taskgraph.option_values import FLAG, Domain, integer, seconds
from taskgraph.pools.awaited import read_later
from taskgraph.pools.bookkeeper import Bookkeeper
from taskgraph.pools.calls import CallOrigin, CallSeries, digest_of
from taskgraph.pools.definition import PoolDefinition, claim_package
from taskgraph.pools.executor import PoolExecutor
from taskgraph.pools.inline import InlineTask
from taskgraph.pools.messages import KEY_DIGEST, PackedCall
from taskgraph.pools.program import PoolProgram
from taskgraph.pools.records import RecordedResults
from taskgraph.pools.reporter import PoolReporter
from taskgraph.pools.settings import digests_of_libraries
from taskgraph.pools.tasks import PoolRank, PoolTask
from taskgraph.state.objects import random_state, seeds
from taskgraph.state.registry.adapter import load_adapters

_Result = TypeVar("_Result")

_FIXED: dict[str, Any] = {
    "balance": False,
    "lookahead": 0,
    "placement": "buddy",
    "protect_every": "auto",
    "random_streams": False,
    "rehearse": False,
    "replay": "off",
    "retries": 0,
}
"""The options of graphs that a pool sets by itself."""


def pool(
    main: Callable[[PoolExecutor], _Result],
    *,
    name: str | None = None,
    initializer: Callable[..., object] | None = None,
    initargs: Sequence[Any] = (),
    attempts: int = 3,
    call_timeout_s: float | str | timedelta | None = None,
    records_mb: int = 512,
    max_tasks_per_child: int | None = None,
    retry_failed: bool = False,
    **options: Any,
) -> _Result | None:
    """Run ``main(pool)`` once for the whole job, with an executor whose calls run on all ranks.

    Call this on every rank. The executor is also joblib's backend while `main` runs. The variables of `main` are not
    saved: if its rank dies or the job resumes, it starts again, and finished calls return their recorded results.

    Parameters
    ----------
    main
        Takes a `concurrent.futures.Executor` that also has the methods of a `multiprocessing.pool.Pool`. Under a
        launcher it runs in a new process, so the global variables that it uses and its result must be picklable.
    name
        Name of the job. The default is ``TASKGRAPH_NAME`` if set, else ``"pool"``.
    initializer, initargs
        ``initializer(*initargs)`` is called in each process that runs calls, before the first one.
    attempts
        How often a call may crash or time out before its future gets `CallFailed`. Exceptions are not retried.
    call_timeout_s
        The time limit of each attempt, in seconds or as a string such as ``"10m"``. Ignored under plain ``python``.
    records_mb
        The budget for recorded results, in MiB. Further results are delivered, but not recorded.
    max_tasks_per_child
        The number of calls after which a worker process is replaced, to free what they have leaked. Ignored under plain
        ``python``.
    retry_failed
        When `main` starts again, run the calls whose failures it had handled, instead of replaying these failures.
    **options
        Options of `Job`, such as `checkpoint`, `seed`, `inputs` and `threads`. `backups` defaults to 1.

    Returns
    -------
    object
        The result of `main` on one rank, and None on the others.

    Raises
    ------
    SystemExit
        The job has failed or was stopped. The reason was printed.
    UsageError
        An argument is invalid. Under plain ``python``, also if a call has changed a global array or drawn from a
        shared generator, or if `main` has not read the failure of a call.
    Exception
        Under plain ``python``, any exception of `main`.

    Examples
    --------
    >>> import taskgraph as tg
    >>> tg.pool(lambda pool: sum(pool.map(abs, [-1, -2, 3])))
    6
    """
    if not callable(main):
        raise UsageError(f"main={main!r:.60} is not callable: pass a function that takes the pool")
    if initializer is not None and not callable(initializer):
        raise UsageError(f"initializer={initializer!r:.60} is not callable: pass a function")
    if max_tasks_per_child is not None:
        max_tasks_per_child = _checked("max_tasks_per_child", max_tasks_per_child, integer(1))
    job = _PoolJob(name, options)
    claim_package(main, job._config)

    def pack_initializer(**rules: Any) -> PackedCall | None:
        # Without `shares_files`, each host would take itself for that of the files.
        series = CallSeries(0, CallOrigin(shares_files=False, **rules))
        return None if initializer is None else series.pack(initializer, initargs, {}).call

    def salt_of(call: PackedCall | None) -> bytes:
        return digest_of(repr((job._config.seed, job._config.inputs, call and call.key[: KEY_DIGEST.stop])))

    load_adapters()
    packed, is_stored = pack_initializer(), job._config.checkpoint is not None
    key = _key_of(job._config.seed if job._has_seed else None)
    generators = random_state.begin_job(seeds.is_seeded())
    program = PoolProgram(
        main=main,
        initializer=packed,
        attempts=_checked("attempts", attempts, integer(1)),
        call_timeout_s=None
        if call_timeout_s is None
        else _checked("call_timeout_s", call_timeout_s, seconds(0.01, 1e9)),
        max_tasks_per_child=max_tasks_per_child,
        retry_failed=bool(_checked("retry_failed", retry_failed, FLAG)),
        seed=job._config.seed,
        key=key,
        is_stored=is_stored,
        keeps_outdated=job._config.resume == "keep",
        is_strict=bool(job._config.strict),
        salt=salt_of(packed),
        released_salt=lambda as_released: salt_of(pack_initializer(as_released=as_released, by_layout=True)),
        read_later=read_later(),
        library_settings=digests_of_libraries() if is_stored else {},
    )
    program.library_settings |= program.digests_of_setters() if is_stored else {}
    budget = _checked("records_mb", records_mb, integer(0)) << 20
    records = RecordedResults(budget, max(job._config.num_tasks, 2), program.digest_of_result)
    books = Bookkeeper(program, records)
    try:
        run = job.run_inline if detect(os.environ) is None else job.run_on_ranks
        with seeds.kept():  # or the seeds of the calls would pass for the script's at its next job
            return cast("_Result | None", run(program, books))
    finally:
        random_state.restore(generators)
        books.summarize()


def _key_of(seed: int | None) -> JobKey:
    """Return the key of a job. The option ``seed`` by itself gives the numbers that it has always given."""
    if seed is not None and not random_state.digest_of_seeded(with_python=seeds.is_seeded()):
        return JobKey(seed, is_entropy=False)
    return key_of_script(seed)


def _checked(option: str, value: object, domain: Domain) -> Any:
    return domain.checked(option, domain.read(value))


def _number_of_ranks(launched: Launched) -> int:
    attempt = SupervisedAttempt.of(from_environment("supervised", os.environ))
    if attempt is not None and attempt.number:  # the snapshots in memory have the tasks of the first launch
        return attempt.first_ranks
    if (size := launched.size or from_environment("num_tasks", os.environ)) is None:
        raise UsageError(f"{launched.launcher} does not report the number of processes: set TASKGRAPH_NUM_TASKS")
    return int(size)


class _PoolJob(Job):
    _definition: JobDefinition
    _progress: Callable[[], OwnProgress]

    def __init__(self, name: str | None, options: dict[str, Any]) -> None:
        for option in options.keys() & {*_FIXED, "epochs", "num_tasks", "place", "weights"}:
            remedy = "use attempts=" if option == "retries" else "leave it out"
            raise UsageError(f"{option}={options[option]!r} does not apply to a pool: {remedy}")
        launched = detect(os.environ)
        ranks = 1 if launched is None else _number_of_ranks(launched)
        # Only a backup lets the records survive their host. In a single process, a stop has to interrupt the call.
        defaults: dict[str, Any] = {"stop_timeout_s": 0} if launched is None else {"backups": min(ranks - 1, 1)}
        defaults = {option: value for option, value in defaults.items() if from_environment(option, os.environ) is None}
        super().__init__(
            (from_environment("name", os.environ) or "pool") if name is None else name,
            ranks,
            **defaults | options | _FIXED,
        )
        if self._config.check is not None:
            raise UsageError("'taskgraph check' compares saved variables, and a pool has none: use 'taskgraph chaos'")
        # The tasks only stand for the ranks, which share the calls by themselves.
        needs = ProgramNeeds(
            declines_replacement=True, takes_other_task_count="always", has_movable_tasks=False, results_from="records"
        )
        self._config = replace(self._config, epochs=None, code_version=None, needs=needs)  # its keys judge edits

    def run_inline(self, program: PoolProgram, books: Bookkeeper) -> Any:
        with closing(InlineTask(program, books, has_checkpoints=self._config.checkpoint is not None)) as task:
            self._progress = lambda: OwnProgress("call", task.done)
            self._run(PoolDefinition(self, lambda task_id: task, program, books.records, None))
        return task.result

    def run_on_ranks(self, program: PoolProgram, books: Bookkeeper) -> Any:
        def progress() -> OwnProgress:
            done, submitted = rank.progress  # no total, since main may submit more
            detail = f"{submitted - done} unfinished" if done < submitted else ""
            return OwnProgress("call", done, detail=detail, is_timed=done < submitted)

        with closing(PoolRank(program, books, self._config.num_tasks)) as rank:
            self._progress = progress
            self._run(PoolDefinition(self, lambda task_id: PoolTask(rank), program, books.records, rank))
        return program.result_in(self.results[0]) if self.is_main else None

    def _run(self, definition: JobDefinition) -> None:
        self._definition = definition
        if status := self.start():
            raise SystemExit(status)

    def _program(self) -> JobDefinition:
        return self._definition

    def _own_progress(self, epochs: int) -> OwnProgress:
        return self._progress()

    def _reporter(self, launched: Launched | None) -> PoolReporter:
        return PoolReporter(self._config, launched, own_progress=self._own_progress)
