"""The calls of a communicator that send one value to one task, or receive one."""

from collections.abc import Callable, Sequence
from typing import Any, Protocol, TypeVar

from numpy.typing import NDArray
from typing_extensions import disjoint_base

from taskgraph._native.messaging.mailbox import Mailbox, TaskMessage
from taskgraph.ids import TaskId

_T = TypeVar("_T")

class _Services(Protocol):
    @property
    def mailbox(self) -> Mailbox: ...
    def sends(self, value: object) -> bool: ...
    def once(self, function: Callable[..., _T], *arguments: Any) -> _T: ...

@disjoint_base
class Placeholder:
    def __init__(self, form: Any = None) -> None: ...
    @property
    def form(self) -> Any: ...

class NativeRequest:
    """A send or receive that may not be complete. It may stay open from one step to the next."""

    __slots__ = ("_comm", "_number", "_message", "_buffer", "_receives", "_is_open", "_is_cancelled")  # noqa: RUF023

    _comm: Any
    _number: int | None
    _message: TaskMessage | None
    _buffer: Any
    _receives: bool
    _is_open: bool
    _is_cancelled: bool

    def wait(self, status: Any = None) -> Any:
        """Wait until the request is complete, and close it. Return the received object."""

    def Wait(self, status: Any = None) -> bool:
        """Wait until the request is complete."""

class NativeComm:
    """The place of one task in a communicator.

    Parameters
    ----------
    services
        What the task does for the communicator. ``services.mailbox`` sends and receives. While it is not live,
        ``services.sends(value)`` tells whether to send a value, and ``services.once(receive, ...)`` receives.
    group
        The tasks of the communicator, by rank.
    rank
        The rank of this task.
    context
        Number of the communicator. Its values are received only by calls of the same communicator.
    """

    __slots__ = ("_calls", "_is_freed")

    _is_freed: bool
    _calls: int
    """Number of collectives so far. It is part of the program's state."""

    def __init__(self, services: _Services, group: Sequence[TaskId], rank: int, context: int) -> None: ...
    @property
    def _services(self) -> Any:
        """The task."""

    @property
    def _group(self) -> Sequence[TaskId]:
        """The tasks of the communicator, by rank."""

    @property
    def rank(self) -> int:
        """The number of this task in the communicator."""

    @property
    def size(self) -> int:
        """The number of tasks in the communicator."""

    @property
    def _context(self) -> int:
        """Number of the communicator."""

    def _task(self, rank: Any, argument: str) -> int:
        """Return the number in the job of the task at a rank, `ANY` or `NOBODY`."""

    def _as_target(self, buffer: Any, argument: str) -> NDArray[Any]:
        """Return the memory of a buffer argument as an array for `_fill`."""

    def _fill(self, into: NDArray[Any], value: object, source: int) -> None:
        """Copy what a task has sent into a buffer."""

    def send(self, obj: object, dest: int, tag: int = 0) -> None:
        """Send a copy of an object. You may change the object afterwards."""

    def recv(self, buf: object = None, source: int | None = None, tag: int | None = None, status: Any = None) -> Any:
        """Wait for an object and return it. `buf` is ignored."""

    def sendrecv(
        self,
        sendobj: object,
        dest: int,
        sendtag: int = 0,
        recvbuf: object = None,
        source: int | None = None,
        recvtag: int | None = None,
        status: Any = None,
    ) -> Any:
        """Send an object, and wait for one."""

    def Send(self, buf: Any, dest: int, tag: int = 0) -> None:
        """Send a copy of a buffer. You may change the buffer afterwards."""

    def Recv(self, buf: Any, source: int | None = None, tag: int | None = None, status: Any = None) -> None:
        """Receive into a buffer."""

    def Sendrecv(
        self,
        sendbuf: Any,
        dest: int,
        sendtag: int = 0,
        recvbuf: Any = None,
        source: int | None = None,
        recvtag: int | None = None,
        status: Any = None,
    ) -> None:
        """Send a copy of one buffer, and receive into another."""

    def isend(self, obj: object, dest: int, tag: int = 0) -> Any:
        """Send a copy of an object. The request is complete at once."""

    def Isend(self, buf: Any, dest: int, tag: int = 0) -> Any:
        """Send a copy of a buffer. The request is complete at once."""

    def irecv(self, buf: object = None, source: int | None = None, tag: int | None = None) -> Any:
        """Open a receive for the next object that fits. `buf` is ignored."""

    def Irecv(self, buf: Any, source: int | None = None, tag: int | None = None) -> Any:
        """Open a receive into a buffer. `Wait` or `Test` fills the buffer."""

    def _for_later(self, buf: Any) -> Any:
        """Check a buffer argument, and return it in a form that a request can keep."""

    def _request(self, number: int | None, receives: bool, buffer: Any) -> Any:
        """Return a request that waits for an open receive, or for nothing."""

    def allreduce(self, sendobj: Any, op: Any = None) -> Any:
        """Combine the objects of all tasks, by default by ``+``. Return the result on all tasks."""

    def Allreduce(self, sendbuf: Any, recvbuf: Any, op: Any = None) -> None:
        """Combine the buffers of all tasks, element by element, into `recvbuf` of each task."""

    def _numbered(self, tag: int) -> int:
        """Return the tag for the next call of a collective: its description, and the low bits of its number."""

    def _together(self, tag: int, value: Any, combine: Callable[[Any, Any], Any]) -> Any:
        """Combine the values of all tasks, in the order of the tree. Return the result on all tasks.

        `tag` describes the call; the number of the call is added here.
        """

    def _is_long(self, array: NDArray[Any]) -> bool: ...
    def _tree(self) -> Any:
        """Return the tree for reductions."""

    def _together_now(self, tag: int, value: Any, combine: Callable[[Any, Any], Any]) -> Any: ...
    def _say(self, tag: int, to: int, value: object, defined: object = None) -> None:
        """Send a value of a collective. `tag` describes the call and contains its number."""

    def _hear(self, tag: int, source: int) -> Any:
        """Receive a value of a collective."""

    def _hear_now(self, tag: int, source: int) -> Any: ...
