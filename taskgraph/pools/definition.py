"""A pool as the engine sees it: a graph that saves only its records, and resumes on any number of tasks."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from taskgraph.config import Config
from taskgraph.core.checkpoints.file import OBJECTS
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.checkpoints.time_limits import ask
from taskgraph.core.definition import JoinedRanks, OutputEvents, UserCode
from taskgraph.core.engine.site import conclude
from taskgraph.core.protocol.checkpoints import Manifest, in_order
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.stored.same_name import numbered
from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.origin import add_package_of, is_of_program, package_of
from taskgraph.core.tasks.framework import Framework
from taskgraph.core.tasks.stored_code import ForeignCode
from taskgraph.core.tasks.syntax import PYTHON
from taskgraph.core.tasks.task import Task
from taskgraph.errors import TaskgraphError, UsageError
from taskgraph.graph.base_definition import GraphDefinition
from taskgraph.graph.job import Job
from taskgraph.ids import Epoch, TaskId
from taskgraph.pools.program import PoolProgram
from taskgraph.pools.records import RecordedResults
from taskgraph.pools.tasks import PoolRank

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

log = shared_logger(__name__)

_STATE = "recorded results"


class PoolDefinition(GraphDefinition):
    """One run of a pool. `rank` is None under plain ``python``."""

    def __init__(
        self,
        job: Job,
        build: Callable[[TaskId], object],
        program: PoolProgram,
        records: RecordedResults,
        rank: PoolRank | None,
    ) -> None:
        super().__init__(job, build)
        self._program, self._records, self._rank = program, records, rank

    def user_code(self) -> UserCode:
        """Return nothing: the keys of the recorded results tell whether they apply."""
        return UserCode()

    def agree(self, communicator: Intracomm | None) -> None:
        """Take the checkpoint with this job's command line and ``inputs=``, or else begin with a copy of another."""
        own = self._program.key
        self._program.key = key = conclude(communicator, None, lambda _: own)
        if (stored := self._job._stored) is not None:
            self.config = stored.number.choose(partial(conclude, communicator))
            if (kept := stored.number.kept) is not None:  # their keys tell which of its records apply
                log.warning("job %r begins with a copy of the records of job %r", self.config.name, kept[0].job)
                with suppress(TaskgraphError):
                    self._load(*kept)
        # A job that resumes loads its own entropy later. A copy must not keep that of another job.
        self._records.entropy = key.number

    def outputs(self, run: str, events: OutputEvents, *, is_over: bool) -> None:
        """Return nothing: the calls run beside the epochs, and their records list their files."""

    def joined(self, ranks: JoinedRanks) -> None:
        """Tell the rank about its host."""
        if self._rank is not None:
            self._rank.join(ranks)

    def takes_tasks(self, tasks: Sequence[TaskId]) -> None:
        """Let the rank begin a generation."""
        if self._rank is not None:
            self._rank.begin_generation(tasks)

    def locate(self, boundary: Epoch) -> str:
        """Say where a resumed job continues."""
        return "the first call without a recorded result"

    def replica_of(self, task: Task, framework: Framework) -> Replica:
        """Return a task. Only task 0 has state."""
        replica = Replica(framework.task_id, task, framework, {} if framework.task_id else {_STATE: self._records})
        replica.read_checkpoint = self._read_checkpoint
        return replica

    def _read_checkpoint(self, replica: Replica, store: CheckpointStore, manifest: Manifest) -> Epoch:
        if replica.id == 0:
            self._load(store, manifest)
            self._check_python(manifest)
        return manifest.name.boundary

    def _load(self, store: CheckpointStore, manifest: Manifest) -> None:
        header, _, *rest = store.patiently(partial(_parts_in, store, manifest))
        self._records.load([header, b"", *rest])  # no key vouches for the result of main, which may be edited
        self._records.resume()

    def _check_python(self, manifest: Manifest) -> None:
        """Refuse the records of an earlier release under another Python. None would match, and all would be dropped."""
        records = self._records
        if records.python is None or not any(records):
            return
        records.python = records.python or manifest.facts.python
        if records.python not in ("", PYTHON):
            raise ForeignCode.of(
                f"pool {manifest.job!r}, which an earlier version of taskgraph has begun,", records.python
            )
        traits = frozenset[Any]().union(*records.traits.values())
        if not (records.python or self.config.resume == "changed" or self._program.has_code_of(traits)):
            raise ForeignCode(
                f"the results of job {manifest.job!r} were recorded with another Python than {PYTHON}, which was not "
                "noted, or with other source. The saved work is kept: resume it with the Python and the source that "
                "have saved it, or start from scratch with resume='never'. If you do have these, pass resume='changed'"
            )


def claim_package(main: object, config: Config) -> None:
    """Let the package of ``main`` belong to the program, so that the keys of calls cover its code.

    Earlier releases took an installed package for a library. A pool that one of them has begun is finished by that
    rule, since none of its recorded results would match otherwise.
    """
    package = package_of(main)
    if package and not is_of_program(package) and config.checkpoint is not None and config.resume != "never":
        with suppress(TaskgraphError):  # the start of the job says what is wrong with the store
            store = CheckpointStore(config.checkpoint, numbered(config).name, patience_s=config.checkpoint_timeout_s)
            found = ask(store, store.survey)
            for facts in (one.facts for one in in_order(found.complete, found.finished)[:1]):
                if not facts.directory or package in facts.libraries:
                    log.warning(
                        "an earlier version of taskgraph has begun job %r, and has not recorded the code of %s. If you "
                        "have edited that package since, start from scratch with resume='never'",
                        store.job,
                        package,
                    )
                    return
    add_package_of(main)


def _parts_in(store: CheckpointStore, manifest: Manifest) -> list[bytearray]:
    with store.open_task(manifest, 0) as reader:
        if [part.name for part in reader.head.parts[:1]] != [_STATE]:
            raise UsageError(
                f"checkpoint {manifest.name} of job {manifest.job!r} was not written by a pool: use another name="
            )
        return [reader.read(number) for number, part in enumerate(reader.head.parts) if part == OBJECTS]
