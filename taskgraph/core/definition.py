"""The interface between the engine and a program. Graphs, `taskgraph.run` and `taskgraph.steps` each implement it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Protocol

from taskgraph.config import Config, Inputs
from taskgraph.core.protocol.checkpoint_requests import Requests
from taskgraph.core.protocol.checkpoints import Name, inputs_of
from taskgraph.core.protocol.placement import Placed
from taskgraph.core.protocol.reasons import ReplayRun
from taskgraph.core.protocol.stopping import epoch_at
from taskgraph.core.record.activity import Watched
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.system.file_use import FILE_USE
from taskgraph.core.system.launcher import hidden_from_children
from taskgraph.core.tasks.codec import Codec
from taskgraph.core.tasks.context import Context
from taskgraph.core.tasks.framework import Framework, ReplicatedState
from taskgraph.core.tasks.linkage import Linkage
from taskgraph.core.tasks.task import Task
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import Epoch, Rank, ReplicatedId, TaskId

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

    from taskgraph.core.checkpoints.series import StoreMark
    from taskgraph.core.checkpoints.store import CheckpointStore
    from taskgraph.core.protocol.job_facts import JobFacts, ReadValue

Conclude = Callable[[Any, Callable[[list[Any]], Any]], Any]
"""Takes a value and a function on each rank. Returns what that function makes of all values, on one rank."""

Encoded = list[Any]
"""The result of a task, as the frames of a `Codec`. None has no frame."""


class UserCode(NamedTuple):
    """What a job runs of its driver. The values that this can reach decide whether stored results are still valid.

    Attributes
    ----------
    roots
        Functions, classes and objects, by their names in messages.
    restored
        Objects that the kind of program compares and restores by itself.
    task_classes
        The classes that count too if the roots lead to none of them, as when the builder finds one by its name.
    loop
        The frame that is at the ``for`` statement of a `taskgraph.steps` loop, and the names that are scratch there.
    seeds, is_unseeded
        A digest of the global generators that the script has seeded, and whether it may have drawn without a seed.
    """

    roots: Mapping[str, object] = {}
    restored: Collection[object] = ()
    task_classes: Collection[type] = ()
    loop: tuple[FrameType, Collection[str]] | None = None
    seeds: str = ""
    is_unseeded: bool = False


class JobDefinition:
    """A job as its driver has defined it, the same on every rank. The defaults are those of a graph.

    The engine calls the methods in the order in which they stand here. Keepers, the supervisor and the rules for stored
    jobs cannot call a program, so they read `Config.needs`.

    Attributes
    ----------
    build
        Returns the task with an id. The caller checks that it is a `Task`.
    user_tasks
        The services for tasks that the user has written. None: the tasks are ours, take turns within one processor,
        and send through a mailbox.
    calls_mpi
        Whether the tasks call MPI. If they never do, a background thread may drive transfers.
    watched
        Tells the sampler what the program does. None: the worker knows that.
    before_exit
        Called with the tasks of this rank and the status of the job, once the last epoch is committed.
    """

    codec: ClassVar[type[Codec]] = Codec
    calls_mpi: ClassVar[Literal["never", "from the main thread", "from their own threads"]] = "never"
    linkages: Mapping[str, Linkage] = {}
    user_tasks: UserTasks | None = None
    watched: Watched | None = None
    before_exit: Callable[[Sequence[Replica], int], None] | None = None

    def __init__(self, config: Config, build: Callable[[TaskId], object]) -> None:
        self.config, self.build = config, build

    # ---- the start ----

    def evidence(self) -> FactSource:
        """Return what the job's results depend on. Called only if the job has checkpoints or a supervisor."""
        raise NotImplementedError

    def runs_in_threads(self) -> None:
        """Take note that all ranks are threads of this process, as under `taskgraph.testing.run`."""

    def while_meeting(self) -> AbstractContextManager[None]:
        """Return the context in which this rank starts MPI, and waits for the other ranks."""
        return nullcontext()

    def ended(self) -> None:
        """Prepare the return to the driver. Called however the job has ended."""

    def files(self) -> dict[str, str]:
        """Return the fingerprints of the files after whose changes a relaunch compares its facts, by path.

        A loop has only its source here. Its setup code may read the job's own output, and a restore compares what the
        setup code computes.
        """
        return dict(FILE_USE.sources().values())

    def identity(self) -> Inputs:
        """Return what new ranks must have in common with these to take over from them."""
        options = ((option, repr(getattr(self.config, option))) for option in ("name", "num_tasks", "epochs"))
        return *options, *inputs_of(self.config)

    def agree(self, communicator: Intracomm | None) -> None:
        """Settle with the other ranks, if there are any, how the job begins. This may replace `config`."""

    def place(self, workers: int) -> Placed:
        """Return where the user wants the tasks, given the number of ranks that run tasks."""
        return Placed()

    def resumes(self, store: CheckpointStore, name: Name, tasks: Sequence[TaskId]) -> Callable[[Conclude], None]:
        """Read what a checkpoint says about this rank's tasks. Return what then compares it, on all ranks together."""
        return lambda conclude: None

    def joined(self, ranks: JoinedRanks) -> None:
        """Take note of the other ranks. Called only under a launcher."""

    def use_checkpoints(self, checkpoints: Requests) -> None:
        """Take note of where to ask for checkpoints. Called only if the job has any."""

    # ---- the tasks ----

    def while_running(self) -> AbstractContextManager[None]:
        """Return the context in which a rank runs its tasks. Called only under a launcher."""
        return hidden_from_children(keeps_environ=False)

    def outputs(self, run: str, events: OutputEvents, *, is_over: bool) -> RankOutputs | None:
        """Return what rolls the files of this rank's tasks back, or None if the program does that by itself."""
        return None

    def is_replaying(self, task: TaskId) -> bool:
        """Return whether a task is on its way back to its snapshot, so that what it does has no effects."""
        return False

    def wrap(self, task_id: TaskId, task: Task) -> Task:
        """Return the object whose `init`, `set_epoch` and `exit` are called in place of those of a task."""
        return task

    def replica_of(self, task: Task, framework: Framework) -> Replica:
        """Return a task whose `init` has just returned, together with its protected state."""
        return Replica(framework.task_id, task, framework, framework._close_init())

    def takes_tasks(self, tasks: Sequence[TaskId]) -> None:
        """Take note of the tasks that this rank runs from now on: at the start, and after each rollback."""

    def locate(self, boundary: Epoch) -> str | None:
        """Say where the job is at a boundary, for messages."""
        return epoch_at(boundary)

    def steps_at(self, boundary: Epoch) -> int | None:
        """Return how many steps the outermost loop had done at a boundary, or None if `locate` has that number."""
        return None


class FactSource(Protocol):
    """What decides whether the stored run of a job applies to this one. `mark` is the file of its series, if any."""

    mark: StoreMark | None

    def facts(self) -> JobFacts:
        """Describe the start of the job."""

    def translated(self, stored: JobFacts) -> JobFacts:
        """Return the facts of an earlier release, or of another Python, with digests of code that can be compared."""

    def inherit_files(self) -> list[str]:
        """Count the files that the tasks can use without opening them as the job's. Return the inputs among them."""

    def loaded_code(self, facts: JobFacts) -> list[str]:
        """Return the user's compiled code, and the modules that have been imported since the start of the job."""

    def moved_outputs(self, values: Mapping[str, ReadValue], outputs: Collection[str]) -> list[tuple[str, str, str]]:
        """Return the path, the old and the new text of each value with a stamp after which outputs were named."""

    @property
    def settings(self) -> Collection[int]:
        """The ids of the driver's namespaces whose attributes `facts` describes one by one."""

    def objects_at(self, names: Collection[str]) -> Iterable[tuple[str, object, bool]]:
        """Yield the name and the object of some `JobFacts.values`, and whether code other than `init` names it."""

    def mappings_read(self) -> set[str]:
        """Return the real paths of the files that the driver has mapped as arrays, and that the tasks may read."""

    def scratch_mappings(self) -> set[str]:
        """Return the real paths of the files behind the arrays that the driver has passed to `taskgraph.scratch`."""

    def has_dated_place(self) -> bool:
        """Return whether the job's place or name has today's date, which neither its command nor its files contain."""

    def watch_driver(self) -> None:
        """Take note of the driver's variables."""

    def incomparable(self, tasks: Sequence[Replica]) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Return what no digest covers of some tasks: `JobNote.incomparable` and `JobNote.unreadable`."""

    def effects(self) -> tuple[str, ...]:
        """Return the variables and generators that have changed since `watch_driver`."""


class ObservedEpoch(Protocol):
    """Takes the place of a task in an epoch that is recorded, or compared with its record."""

    @property
    def spent_s(self) -> float:
        """The time that observing has taken so far."""

    def set_epoch(self, ctx: Context, epoch: Epoch) -> None:
        """Let the task compose the epoch."""

    def finish(self, epoch: Epoch) -> bytes | None:
        """Return the record of a first run. For a repeat, return None, or raise UsageError if state was lost."""


Observe = Callable[[Replica, Task, bytes | None], ObservedEpoch]
"""Takes a replica, its task as the engine calls it, and the record that it repeats, if any."""


class UserTasks(Protocol):
    """What the engine needs to run tasks whose `init` and `set_epoch` are user code.

    It offers such tasks collectives and delays, checks their graphs, retries their exceptions, and gathers their
    results.
    """

    def audit(self) -> Audit | None:
        """Return what looks for unprotected state on a rank, or None if the tasks can have none."""

    def observer(self) -> Observe | None:
        """Return what records epochs on a rank, or None if a repeated epoch need not equal its first run."""

    def recorder(self) -> ReplayRecorder:
        """Return what records replays on a rank. Called only once a replay is wanted."""

    def device(self) -> Any:
        """Return what a task gets as `Framework.device`."""

    def uses_devices(self) -> bool:
        """Return whether the tasks of this process are known to compute on devices."""

    def replicate(self, replicated: ReplicatedId, build: Callable[[], object]) -> ReplicatedState:
        """Build the object that a task asks for by `Framework.replicated`."""

    def accepts_results(self, size: int, free: int) -> bool:
        """Return whether to gather results of `size` bytes, given that `free` bytes are available for them."""

    def take_results(self, results: Mapping[TaskId, Encoded], *, is_main: bool, refusal: str = "") -> None:
        """Take the results of a finished job, or the reason why there are none."""


class OutputEvents(NamedTuple):
    """What `RankOutputs` learns from the engine, and tells it.

    Attributes
    ----------
    running
        Returns the task whose code runs, if known, and the epoch. None: no epoch is being computed.
    building
        Returns the task that is being built, or whose ``exit`` runs.
    is_root
        Returns whether this rank is the root.
    on_write
        Notes that snapshots have to include the lengths of files. It gets whether epochs write to any.
    """

    running: Callable[[], tuple[TaskId | None, Epoch] | None]
    building: Callable[[], TaskId | None]
    is_root: Callable[[], bool]
    on_write: Callable[[bool], None]


class RankOutputs(Protocol):
    """Rolls the files that the tasks of a rank write back with their state."""

    def pause(self) -> None:
        """Record all that the tasks have written, before they are restored."""

    def restore(
        self,
        replicas: Sequence[Replica],
        boundary: Epoch,
        committed: Mapping[TaskId, Epoch],
        exited: Container[TaskId],
        gather: Callable[[Any], list[Any]],
    ) -> None:
        """Bring the files back to the restored tasks. All ranks call this together. Raises UsageError if that fails.

        `committed` has for each task the first epoch for which that method is called. The tasks that have `exited` do
        not call ``exit`` again. `gather` takes a value that JSON can hold on each rank, and returns those of all ranks.
        """

    def has_updates(self) -> bool:
        """Return whether the tasks do more to files than to append and to write them whole."""

    def sync(self) -> None:
        """Write the files to the disk, before a checkpoint. Any thread may call this."""

    def leave_to_exit(self) -> None:
        """Note that the last epoch is committed, and all callbacks have run."""

    def exited(self) -> None:
        """Record all that ``exit`` has appended, before its results leave this rank."""

    def finish(self) -> None:
        """Note on the main rank that the job has finished."""

    def close(self) -> None:
        """Stop watching, however the job has ended."""


class JoinedRanks(NamedTuple):
    """The ranks of a job, as one of them finds them.

    Attributes
    ----------
    communicator, local
        All ranks, and those of this host.
    directory, status_table
        The directory of the host, and the file of its `RankStatusTable`.
    """

    communicator: Intracomm
    local: Sequence[Rank]
    directory: Path
    status_table: Path
    board: Board


class Board(Protocol):
    """Where ranks leave notes for each other. Requests are carried out in the background, in their order."""

    def post(self, notes: Mapping[str, bytes]) -> None:
        """Begin to write notes by subject. Each replaces this rank's earlier note on that subject."""

    def fetch(self, subjects: Collection[str]) -> None:
        """Begin to read the notes of other ranks."""

    def wait(self) -> None:
        """Wait until all requests are done, for a limited time."""

    def answers(self, subject: str) -> list[bytes] | None:
        """Return the notes that `fetch` has read, once. None: they have not arrived."""


class ReplayRecorder(Protocol):
    """Records replays of the tasks of a rank."""

    def wrap(self, replica: Replica, task: Task, failed: ReplayRun | None) -> Task:
        """Return the object whose `set_epoch` is called in place of that of a task, given `Decision.recording`."""

    def flush(self) -> None:
        """Write what has been recorded."""


class Audit(Protocol):
    """Looks for state that the tasks of a rank need, and do not protect.

    Attributes
    ----------
    doubts
        The names of the variables that change, and that may be either lost state or harmless.
    """

    doubts: tuple[str, ...]

    @property
    def reasons(self) -> tuple[str, ...]:
        """Why the job is not protected. Other threads read it, so it is replaced and never changed."""

    def build(self, task: TaskId, make: Callable[[], Replica]) -> Replica:
        """Call the function that builds a task and runs its `init`."""

    def begin(self, primaries: Sequence[Replica], boundary: Epoch) -> Epoch:
        """Take note of the tasks before their first epoch in a generation. Return the epoch of the first look."""

    def before_look(self) -> None:
        """Prepare `look`, before its epoch."""

    def look(self, epoch: Epoch) -> Epoch:
        """Look at the tasks after an epoch. Return the epoch of the next look."""

    def last_look(self) -> None:
        """Look at the tasks after the last epoch, and go on watching them during ``exit``."""

    def report(self) -> None:
        """Report what watching has found since the last look."""

    def add_finding(self, subject: str, why: str, remedy: str) -> None:
        """Report state that the engine has found not to be protected."""

    def close(self) -> None:
        """Stop watching the tasks, until the next `begin`."""
