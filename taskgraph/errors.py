"""Errors, sorted by what the caller can do about them.

::

    TaskgraphError
    ├── UsageError              fix the program, the options or the launch line
    │   ├── GraphError          the processors and channels of the tasks do not fit together
    │   ├── CannotPickle        a value cannot be pickled or unpickled
    │   └── MpiMismatch         the extension and mpi4py were built for different MPI libraries
    ├── CallFailed              a call of a pool has crashed or timed out; the other calls go on
    ├── Interrupted             a timeout or the like has ended a rank: launch the job again
    │   └── DeviceFailed        a GPU has failed: if it fails again, do without its host
    ├── CoordinatorError        etcd refused a request, or lost its data
    │   ├── CoordinatorUnreachable
    │   │   └── CoordinatorFull     etcd answers, but accepts no writes
    │   ├── RunReplaced         another run with this job name owns the keys now
    │   └── RunWiped            the keys of this run are gone: etcd lost its data
    └── CheckpointError         a checkpoint cannot be written or read now; a healthy job continues
        ├── CheckpointUnavailable   the store has failed, and may work again: try again
        ├── CheckpointTooNew    only a later version can read this checkpoint
        └── CheckpointDamaged   this checkpoint can never be read: the one before it is used

    EpochAborted (BaseException)    unwinds user code; internal, only the worker catches it
    ProtocolFault (BaseException)   the same, but the job ends: launch it again
    └── OutOfMemory                 a rank cannot receive a message: give it more memory
"""

from __future__ import annotations

from collections.abc import Sequence

from taskgraph.ids import ChannelId, CollectiveId, Epoch, TaskId
from taskgraph.texts import without_login


class TaskgraphError(Exception):
    """Base class of all errors that taskgraph raises. The URLs in its message have no logins."""

    def __init__(self, *args: object) -> None:
        super().__init__(*(without_login(one) if isinstance(one, str) else one for one in args))


class UsageError(TaskgraphError, ValueError):
    """The program, an option or the launch line is wrong. The message says what to write instead."""


class GraphError(UsageError):
    """The processors and channels that the tasks composed do not fit together.

    Attributes
    ----------
    task, epoch, channel
        Where the error is; None where that does not apply.
    """

    def __init__(
        self,
        message: str,
        *,
        task: TaskId | None = None,
        epoch: Epoch | None = None,
        channel: ChannelId | CollectiveId | None = None,
    ) -> None:
        super().__init__(message)
        self.task = task
        self.epoch = epoch
        self.channel = channel


class CannotPickle(UsageError):
    """A value cannot be pickled or unpickled. ``__cause__`` is the error of pickle, or of the value's own code."""

    def __init__(self, error: Exception) -> None:
        too_deep = "it is nested too deeply: use flat lists or arrays"
        if isinstance(error, RecursionError):
            vars(error).pop("__notes__", None)  # pickle adds a line for each level
        super().__init__(too_deep if isinstance(error, RecursionError) else f"{type(error).__name__}: {error}")


class MpiMismatch(UsageError):
    """The compiled extension and mpi4py use different MPI libraries."""

    def __init__(self, built: str, loaded: str) -> None:
        super().__init__(
            f"taskgraph was compiled for {built}, but mpi4py loaded {loaded}; "
            "reinstall taskgraph from its source with MPICC naming the compiler of the MPI that mpi4py uses"
        )
        self.built = built
        self.loaded = loaded


class CallFailed(TaskgraphError):
    """A call of `taskgraph.pool` has crashed or timed out in every attempt, or its outcome cannot be pickled."""


class TransportError(TaskgraphError):
    """MPI could not carry a message. Without ULFM, some networks report the death of the other rank in this way."""


class Interrupted(TaskgraphError):
    """A rank cannot go on, through no fault of the program: another launch may."""

    def __init__(self, error: BaseException) -> None:
        first_line = str(error).strip().partition("\n")[0]
        super().__init__(f"{type(error).__name__}: {first_line}")


class DeviceFailed(Interrupted):
    """A device of this host has failed, such as a GPU."""


class CoordinatorError(TaskgraphError):
    """A request to etcd failed, and trying again would not help."""


class CoordinatorUnreachable(CoordinatorError):
    """No endpoint of etcd answered in time.

    Attributes
    ----------
    endpoints
        The endpoints that were tried, as ``host:port``.
    waited_s
        How long the client tried, in seconds.
    """

    def __init__(self, endpoints: Sequence[str], waited_s: float, reason: str) -> None:
        tried = ", ".join(endpoints)
        super().__init__(f"etcd is unreachable: tried {tried} for {waited_s:.1f} s ({reason})")
        self.endpoints = tuple(endpoints)
        self.waited_s = waited_s


class CoordinatorFull(CoordinatorUnreachable):
    """etcd answers, but takes no writes because its database is over its quota. Writes are retried, as in an outage."""

    def __init__(self, endpoint: str) -> None:
        CoordinatorError.__init__(
            self,
            f"etcd at {endpoint} rejects writes because its database is over its quota: compact and defragment it, or "
            "raise --quota-backend-bytes, then run 'etcdctl alarm disarm'",
        )
        self.endpoints = (endpoint,)
        self.waited_s = 0.0


class RunReplaced(CoordinatorError):
    """Another run has taken over the name of this job."""


class RunWiped(CoordinatorError):
    """The keys of this run are gone: etcd was wiped or restored from an older state."""


class CheckpointError(TaskgraphError):
    """The storage for checkpoints failed, or no checkpoint is usable."""


class CheckpointUnavailable(CheckpointError):
    """The store has failed, or has not answered, in a way that may pass. This says nothing about its checkpoints."""


class CheckpointTooNew(CheckpointError):
    """A checkpoint has a format that this version does not know."""


class CheckpointDamaged(CheckpointError):
    """A file of a checkpoint is missing, or its content has changed since it was written."""


class EpochAborted(BaseException):
    """The epoch is over for this rank. It unwinds user code, so ``except Exception`` must not catch it."""


class NeedsRebuild(BaseException):
    """A task cannot be restored as it is. The engine builds it again, and then restores that copy."""


class ProtocolFault(BaseException):
    """The ranks cannot make progress, through no fault of the program.

    It may be raised while user code sends or receives a value. If ``except Exception`` caught it, the job would hang.
    """

    def __str__(self) -> str:
        return (
            f"{super().__str__()}. Either a host or the network damages data, or this is a bug in taskgraph: launch "
            "the job again, and report it if the error returns on other hosts"
        )


class OutOfMemory(ProtocolFault):
    """A rank cannot allocate the memory for a message that has been sent to it."""

    def __str__(self) -> str:
        return f"{self.args[0]}. Give each rank more memory, or send smaller values"


def hide_our_frames(error: BaseException) -> None:
    """Remove the frames of taskgraph above those of the program, from an error and from its causes.

    An error of taskgraph explains itself. Any other keeps its traceback if the program has no part in it.
    """
    seen: set[int] = set()
    one: BaseException | None = error
    while one is not None and id(one) not in seen:
        seen.add(id(one))
        found = one.__traceback__
        while found is not None and str(found.tb_frame.f_globals.get("__name__")).startswith("taskgraph."):
            found = found.tb_next
        if found is not None or isinstance(one, TaskgraphError):
            one.__traceback__ = found
        one = one.__cause__ or one.__context__
