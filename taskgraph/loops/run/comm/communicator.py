"""The communicator `comm` of `taskgraph.run`, which has the methods of an mpi4py communicator but connects tasks.

An MPI communicator connects processes, and breaks when one of them dies. `Comm` addresses tasks instead, which can move
to another process. The most frequent calls are compiled in the base class `NativeComm`. This module adds the other
calls, and handles the unusual arguments of the compiled ones. As in mpi4py, lower-case methods take Python objects and
upper-case methods take buffers.

Reductions combine values in an order that depends only on the ranks of the tasks. So the result has the same bits on
any number of processes, which MPI does not guarantee.

This module uses these terms:

- A task's *rank* is its index in one communicator, and its *task id* is its number in the whole job.
- A *context* is a number that keeps the messages of one communicator apart from those of all others.
- After a failure, a task's function is restarted and *replayed* up to the saved step. During the replay, sends are
  skipped, and receives return the results that the *replay log* has recorded.
- A long array is sent in chunks, which the code calls *pieces* (`taskgraph.loops.run.comm.pieces`).
"""

from __future__ import annotations

import operator
import reprlib
from collections.abc import Callable, Iterable, Sequence
from functools import reduce
from math import prod
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, TypeVar, cast

import numpy as np
from numpy.typing import NDArray

from taskgraph import thresholds
from taskgraph._native.channels.channel import own_copy
from taskgraph._native.messaging.comm import NativeComm, Placeholder
from taskgraph._native.messaging.mailbox import Mailbox, TaskMessage
from taskgraph.core.tasks.codec import Codec
from taskgraph.core.tasks.task_messenger import MOST_TAG
from taskgraph.errors import UsageError
from taskgraph.ids import Rank
from taskgraph.loops.run.comm import pieces
from taskgraph.loops.run.comm.buffers import (
    Vector,
    check_buffers,
    check_reduction,
    check_writable,
    dtype_of,
    fill,
    fill_reduced,
    flat,
    is_in_place,
    vector,
)
from taskgraph.loops.run.comm.collectives import Collective, RankTree, describe, describe_tag, tree
from taskgraph.loops.run.comm.constants import ANY, NOBODY, any_source, any_tag, comm_null, in_place, loaded, proc_null
from taskgraph.loops.run.comm.grid import GridMethods, balanced
from taskgraph.loops.run.comm.methods import ProgramMethods, TaskServices
from taskgraph.loops.run.comm.missing import instead_of
from taskgraph.loops.run.comm.operations import Combine, checked, for_buffers, for_objects, may_change, name_of
from taskgraph.loops.run.comm.requests import Message, PersistentRequest, Request, patch_mpi4py_requests
from taskgraph.loops.run.comm.selections import (
    Selection,
    Selections,
    is_selection,
    select,
    selections,
    with_own_datatype,
)

T = TypeVar("T")
C = TypeVar("C", bound="Comm")


class CommServices(TaskServices, Protocol):
    """What a communicator needs from its task. This interface identifies tasks by task id."""

    @property
    def mailbox(self) -> Mailbox:
        """The task's mailbox. If ``mailbox.is_live``, a communicator may use it without calling `sends` or `once`."""

    @property
    def ranks(self) -> Sequence[Rank]:
        """For each task id, the MPI rank of the process that runs the task."""

    @property
    def hosts(self) -> Sequence[int]:
        """For each task id, the number of the host that runs the task."""

    def sends(self, value: object) -> bool:
        """Record a value that the task is about to send. Return False during a replay, when it must not be sent."""

    def once(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call `function`, which communicates, and log its result. During a replay, return the logged result."""


class Comm(NativeComm, ProgramMethods):
    """A group of tasks that exchange values: all tasks of the job, or some of them.

    Attributes
    ----------
    rank, size
        This task's index in the group, and the size of the group. Neither changes when a process dies, because its
        tasks move to other processes.
    rng
        A random number generator, seeded from the `seed` option and the task id. All of a task's communicators share
        it.

    Examples
    --------
    >>> import taskgraph as tg
    >>> def rotate(comm):
    ...     value = comm.rank
    ...     for step in comm.steps(2):
    ...         value = comm.sendrecv(value, dest=(comm.rank + 1) % comm.size, source=(comm.rank - 1) % comm.size)
    ...     return comm.gather(value)
    >>> tg.run(rotate, tasks=3)
    [1, 2, 0]
    """

    _services: CommServices
    rng: np.random.Generator

    def __init__(self, services: CommServices, group: Sequence[int], own: int, context: int = 0) -> None:
        super().__init__(services, group, group.index(own), context)
        # Patching mpi4py at the first request would be too late: in `MPI.Request.Waitall([comm.isend(...)])`, Python
        # looks up `Waitall` before it creates the request.
        patch_mpi4py_requests()

    def __reduce__(self) -> Any:
        return (
            _same,
            (type(self), self._services, self._group, self._group[self.rank], self._context),
            (self.__dict__, {"_calls": self._calls, "_is_freed": self._is_freed}),
        )

    def __deepcopy__(self, memo: object = None) -> Comm:
        """Return `self`. A copy would number its collectives separately, so they would not match other tasks' calls."""
        return self

    __copy__ = __deepcopy__

    def __bool__(self) -> bool:
        """Return False after `Free`. The communicator then equals ``MPI.COMM_NULL``."""
        return not self._is_freed

    def __eq__(self, other: object) -> bool:
        return self is other or (self._is_freed and other is comm_null())

    __hash__ = object.__hash__

    def Get_rank(self) -> int:
        """Return `rank`."""
        return self.rank

    def Get_size(self) -> int:
        """Return `size`."""
        return self.size

    # ---- point-to-point communication ----

    _request_type = Request

    def issend(self, obj: object, dest: int, tag: int = 0) -> Request:
        """Send a copy of an object. The request completes once `dest` has posted a matching receive."""
        task, tag = self._task(dest, "dest"), self._special_tag(tag, is_receive=False)
        send = self._services.mailbox.send_synchronously
        self._services.sends(obj)
        number = None if task == NOBODY else self._once(send, task, self._context, tag, obj)
        return cast(Request, self._request(number, False, None))

    def ssend(self, obj: object, dest: int, tag: int = 0) -> None:
        """Send a copy of an object, and wait until `dest` has posted a matching receive."""
        self.issend(obj, dest, tag).wait()

    bsend = NativeComm.send
    ibsend = NativeComm.isend

    def probe(self, source: int | None = None, tag: int | None = None, status: Any = None) -> bool:
        """Wait until a message that matches `source` and `tag` has arrived, without receiving it."""
        return self._probe(source, tag, status, wait=True)

    def iprobe(self, source: int | None = None, tag: int | None = None, status: Any = None) -> bool:
        """Return whether a message that matches `source` and `tag` has arrived."""
        return self._probe(source, tag, status, wait=False)

    Probe, Iprobe = probe, iprobe

    def mprobe(self, source: int | None = None, tag: int | None = None, status: Any = None) -> Message:
        """Wait for a matching message, and remove it from the mailbox. Only the returned `Message` can receive it."""
        task, number = self._source_and_tag(source, tag)
        message = None if task == NOBODY else self._once(self._services.mailbox.receive, self._context, task, number)
        if status is not None:
            self._fill_status(status, message)
        return Message(self, message)

    def improbe(self, source: int | None = None, tag: int | None = None, status: Any = None) -> Message | None:
        """Like `mprobe`, but return None instead of waiting if no matching message has arrived."""
        return self.mprobe(source, tag, status) if self.iprobe(source, tag) else None

    Mprobe, Improbe = mprobe, improbe

    def _probe(self, source: int | None, tag: int | None, status: Any, *, wait: bool) -> bool:
        """Implement `probe` and `iprobe`. As in MPI, a probe for `MPI.PROC_NULL` succeeds at once."""
        task, number = self._source_and_tag(source, tag)
        found = None
        if task != NOBODY:
            found = self._once(self._services.mailbox.look, self._context, task, number, wait)
        if status is not None and (found is not None or task == NOBODY):
            self._fill_status(status, found)
        return found is not None or task == NOBODY

    def Issend(self, buf: Any, dest: int, tag: int = 0) -> Request:
        """Send a copy of a buffer. The request completes once `dest` has posted a matching receive."""
        return self.issend(np.asarray(self._as_target(buf, "buf")), dest, tag)

    def Ssend(self, buf: Any, dest: int, tag: int = 0) -> None:
        """Send a copy of a buffer, and wait until `dest` has posted a matching receive."""
        self.Issend(buf, dest, tag).wait()

    def Send_init(self, buf: Any, dest: int, tag: int = 0) -> PersistentRequest:
        """Return a request that sends the buffer whenever it is started."""
        return PersistentRequest(self, "Isend", (self._for_later(buf), dest, tag))

    def Ssend_init(self, buf: Any, dest: int, tag: int = 0) -> PersistentRequest:
        """Return a request that does the same as `Issend` whenever it is started."""
        return PersistentRequest(self, "Issend", (self._for_later(buf), dest, tag))

    def Recv_init(self, buf: Any, source: int | None = None, tag: int | None = None) -> PersistentRequest:
        """Return a request that receives into the buffer whenever it is started."""
        return PersistentRequest(self, "Irecv", (self._for_later(buf), source, tag))

    Bsend = Rsend = NativeComm.Send
    Ibsend = Irsend = NativeComm.Isend
    Bsend_init = Rsend_init = Send_init

    def Sendrecv_replace(
        self,
        buf: Any,
        dest: int,
        sendtag: int = 0,
        source: int | None = None,
        recvtag: int | None = None,
        status: Any = None,
    ) -> None:
        """Send the contents of a buffer, and receive into the same buffer."""
        self.Send(buf, dest, sendtag)
        self.Recv(buf, source, recvtag, status)

    # ---- argument handling, including the unusual cases that `NativeComm` delegates to Python ----

    def _source_and_tag(self, source: int | None, tag: int | None) -> tuple[int, int]:
        """Convert the `source` and `tag` of a receive to the task id and the tag that the mailbox matches."""
        return self._task(source, "source"), ANY if tag is None else self._special_tag(tag, is_receive=True)

    def _special_rank(self, rank: Any, argument: str) -> int:
        """Convert a rank that is not a plain `int` in range to a task id, `ANY` or `NOBODY`, or raise `UsageError`."""
        if rank == proc_null():
            return NOBODY
        if argument == "source" and rank == any_source():
            return ANY
        # Floats are accepted because programs compute ranks such as `comm.size / 2`.
        if isinstance(rank, int | float | np.integer | np.ndarray) and rank in range(self.size):
            return self._group[int(rank)]
        raise UsageError(f"{argument}={reprlib.repr(rank)} is out of range: valid tasks are 0 to {self.size - 1}")

    def _special_tag(self, tag: Any, is_receive: bool) -> int:
        """Convert a tag of any numeric type to an `int`, and the `MPI.ANY_TAG` of a receive to `ANY`."""
        if is_receive and tag == any_tag():
            return ANY
        if isinstance(tag, int | float | np.integer | np.ndarray) and 0 <= int(tag) <= MOST_TAG:
            return int(tag)
        raise UsageError(f"tag={reprlib.repr(tag)} is invalid: a tag must be an integer from 0 to {MOST_TAG}")

    _check_buffers, _dtype_of, _in_place = staticmethod(check_buffers), staticmethod(dtype_of), staticmethod(in_place)
    _with_own_datatype = staticmethod(with_own_datatype)
    _form_of = staticmethod(pieces.form_of)

    def _read_buffer(self, buffer: Any, argument: str) -> NDArray[Any]:
        """Return a flat view of a buffer argument, or a `Selection` if the argument has a derived datatype."""
        return select(buffer, argument) if is_selection(buffer) else flat(buffer, argument)

    def _fill_buffer(self, buffer: NDArray[Any], value: object, source: int) -> None:
        """Copy an array that was received from task id `source` into a contiguous buffer of any shape."""
        whence = f"task {self._group.index(source)}"
        if isinstance(buffer, Selection):
            buffer.receive(value, whence)
        else:
            fill(buffer.reshape(-1), value, whence)

    def _content(self, buffer: Any) -> NDArray[Any]:
        """Return the data in a collective's send buffer as a plain flat array."""
        return np.asarray(select(buffer, "sendbuf")) if is_selection(buffer) else flat(buffer, "sendbuf")

    def _vector(self, buffer: Any, argument: str, *, may_differ: bool) -> Vector | Selections:
        """Parse a buffer argument that has a part for each task. `may_differ` allows parts of unequal size."""
        read = selections if is_selection(buffer) else vector
        return read(buffer, self.size, argument, may_differ=may_differ)

    def _fill_reduced(self, buffer: NDArray[Any], found: object) -> None:
        """Copy the result of a reduction into a contiguous buffer of any shape."""
        fill_reduced(buffer.reshape(-1), found)

    def _fill_status(self, status: Any, message: TaskMessage | None) -> None:
        """Store the source, tag and size of `message` in an mpi4py status.

        If `message` is None, the status describes a receive from `MPI.PROC_NULL`.
        """
        if message is None:
            status.source, status.tag = proc_null(), any_tag()
        else:
            status.source, status.tag = self._group.index(message.source), message.tag
        if hasattr(status, "Set_elements"):
            value = None if message is None else message.value
            status.Set_elements(loaded().BYTE, value.nbytes if isinstance(value, np.ndarray) else 0)
            status.Set_cancelled(False)

    # ---- collectives for objects ----

    def _apart(self, found: Any, given: Any) -> Any:
        """Return a collective's result `found`, or a copy if it is the very object that this task has passed in.

        Without the copy, changing the result would also change the caller's argument `given`.
        """
        return _as_if_sent(found) if found is given else found

    def _to_combine(self, given: Any, op: Any) -> Any:
        """Return this task's operand for a reduction: `given` itself if that is safe, and otherwise a copy.

        `op` may modify its operands, and the result may refer to parts of them, as a sum of lists does. So only a plain
        array is left uncopied, and only if `op` is known not to modify it.
        """
        is_array = type(given) is np.ndarray and not given.dtype.hasobject
        return given if is_array and not may_change(op) else _as_if_sent(given)

    def barrier(self) -> None:
        """Wait until all tasks have called this."""
        self._together(_BARRIER, 0, operator.add)

    def bcast(self, obj: Any, root: int = 0) -> Any:
        """Return the object of `root` on all tasks."""
        return self._apart(self._broadcast("bcast", obj, root), obj)

    def _broadcast(self, what: str, value: Any, root: int, into: NDArray[Any] | None = None) -> Any:
        """Implement `bcast` and `Bcast`, as named by `what`. Return the root's value.

        For a very long array, the root first broadcasts a `Placeholder` with the shape and dtype, and the data follows
        in chunks. The chunks are written straight to `into` if it is writable and has that shape and dtype.
        """
        call = self._begin_collective(what, root)
        is_long = self.rank == root and self.size > 2 and pieces.is_very_long(value)
        found = call.down(Placeholder((value.shape, value.dtype)) if is_long else value)
        if not isinstance(found, Placeholder):
            return found
        if not is_long:
            fits = into is not None and (into.shape, into.dtype) == found.form and into.flags.writeable
            value = into if fits else np.empty(*found.form)
        found = self._once(self._broadcast_in_pieces, call.tag, value, root)
        return value if is_long else found

    def _broadcast_in_pieces(self, tag: int, array: NDArray[Any], root: int) -> NDArray[Any] | None:
        """Fill `array` with the root's data, in chunks and after a barrier, and return it.

        The root returns None instead, which keeps its array out of the replay log.
        """
        self._together_now(tag, 0, operator.add)
        pieces.broadcast(self, tag, array.reshape(-1).view(np.uint8), root, self._tree())
        return None if self.rank == root else array

    def reduce(self, sendobj: Any, op: Any = None, root: int = 0) -> Any:
        """Combine the objects of all tasks. Return the result on `root`, and None on the others."""
        given = self._to_combine(sendobj, op)
        return self._apart(self._reduce("reduce", given, op, root), sendobj)

    def _reduce(self, what: str, given: Any, op: Any, root: int) -> Any:
        """Implement `reduce` and `Reduce`, as named by `what`. Return the result on the root, and None elsewhere."""
        call, combine = self._begin_collective(what, root, op), for_objects(op) if what.islower() else for_buffers(op)
        form = pieces.form_of(given, combine, thresholds.VERY_LONG_ARRAY_BYTES) if self.size > 2 else None
        found = call.reduce(given, combine if what.islower() else checked(combine), form)
        if isinstance(found, Placeholder):
            return self._once(self._reduce_in_pieces, call.tag, given, combine, root)
        return found

    def _reduce_in_pieces(self, tag: int, given: NDArray[Any], combine: Combine, root: int) -> Any:
        """Reduce long arrays in chunks, after a barrier. Return the result on the root, and None elsewhere."""
        self._together_now(tag, 0, operator.add)
        found = pieces.reduce(self, tag, given.reshape(-1), combine, self._tree(), root)
        return None if found is None else found.reshape(given.shape)

    def gather(self, sendobj: Any, root: int = 0) -> list[Any] | None:
        """Return the list of the objects of all tasks on `root`, and None on the others."""
        found = self._begin_collective("gather", root).gather(sendobj)
        if found is not None:
            found[self.rank] = self._apart(found[self.rank], sendobj)
        return found

    def allgather(self, sendobj: Any) -> list[Any]:
        """Return the list of the objects of all tasks on all tasks."""
        found: list[Any] = self._together(_ALLGATHER, [sendobj], operator.add)
        found[self.rank] = self._apart(found[self.rank], sendobj)
        return found

    def scatter(self, sendobj: Iterable[Any] | None, root: int = 0) -> Any:
        """Distribute the items of the root's `sendobj`, one to each task. Return this task's item."""
        if self.rank != root:
            return self._begin_collective("scatter", root).scatter(())
        parts = self._one_for_each("scatter", sendobj)
        return self._apart(self._begin_collective("scatter", root).scatter(parts), parts[self.rank])

    def alltoall(self, sendobj: Iterable[Any] | None) -> list[Any]:
        """Send one item of `sendobj` to each task. Return the items received from all tasks, in rank order."""
        parts = self._one_for_each("alltoall", sendobj)
        found = self._begin_collective("alltoall").alltoall(parts)
        found[self.rank] = self._apart(found[self.rank], parts[self.rank])
        return found

    def _one_for_each(self, what: str, sendobj: Iterable[Any] | None) -> list[Any]:
        parts = [None] * self.size if sendobj is None else list(sendobj)
        if len(parts) != self.size:
            raise UsageError(f"{what}: sendobj has {len(parts)} items, but must have {self.size}, one for each task")
        return parts

    def scan(self, sendobj: Any, op: Any = None) -> Any:
        """Combine the objects of the tasks from rank 0 up to and including this task."""
        return self._apart(self._scan("scan", self._to_combine(sendobj, op), op), sendobj)

    def exscan(self, sendobj: Any, op: Any = None) -> Any:
        """Combine the objects of the tasks before this one. Return None on the first task."""
        return self._scan("exscan", self._to_combine(sendobj, op), op, is_exclusive=True)

    def _scan(self, what: str, given: Any, op: Any, *, is_exclusive: bool = False) -> Any:
        """Implement `scan`, `exscan`, `Scan` and `Exscan`, as named by `what`."""
        call, combine = self._begin_collective(what, 0, op), for_objects(op) if what.islower() else for_buffers(op)
        least_bytes = max(thresholds.VERY_LONG_ARRAY_BYTES, self.size * thresholds.LEAST_SCAN_PIECE_BYTES)
        form = pieces.form_of(given, combine, least_bytes)
        safe_combine = checked(combine) if what.istitle() else _on_copies(combine) if may_change(op) else combine
        found = call.scan(given, safe_combine, form)
        if not isinstance(found, Placeholder):
            return call.shift(found) if is_exclusive else found
        found = pieces.scan(self, call.tag, given.reshape(-1), combine, is_exclusive=is_exclusive)
        return None if found is None else found.reshape(given.shape)

    # ---- collectives for buffers ----

    Barrier = barrier

    def Bcast(self, buf: Any, root: int = 0) -> None:
        """Copy the buffer of `root` into the buffers of all other tasks."""
        array = self._as_target(buf, "buf")
        plain = np.asarray(array)
        found = self._broadcast("Bcast", plain, root, plain)
        if self.rank != root and found is not array:
            self._fill(array, found, self._group[root])

    def Reduce(self, sendbuf: Any, recvbuf: Any, op: Any = None, root: int = 0) -> None:
        """Combine the buffers of all tasks, element by element, into `recvbuf` of `root`."""
        given = flat(recvbuf, "recvbuf") if is_in_place(sendbuf) else flat(sendbuf, "sendbuf")
        found = self._reduce("Reduce", given, op, root)
        # Check `recvbuf` only after the communication. If the program catches the error, no messages of this call are
        # then left over for the next collective.
        if self.rank == root:
            into = flat(recvbuf, "recvbuf")
            check_reduction(given, into)
            fill_reduced(into, found)

    def _allreduce(self, sendbuf: Any, recvbuf: Any, op: Any) -> None:
        """Implement `Allreduce` for the arguments that the compiled fast path does not handle."""
        (given, into), combine = self._buffers(sendbuf, recvbuf), for_buffers(op)
        if self._is_long(given) and isinstance(combine, np.ufunc):
            tag = self._numbered(describe("Allreduce of a long buffer", 0, name_of(op)))
            check_writable(into)
            self._services.sends(given)
            found = self._once(self._in_pieces, tag, given, combine, into)
        else:
            found = self._together(describe("Allreduce", 0, name_of(op)), given, checked(combine))
        if found is not into:
            fill_reduced(into, found)

    def _in_pieces(self, tag: int, given: NDArray[Any], combine: Combine, out: NDArray[Any]) -> NDArray[Any]:
        """All-reduce long contiguous arrays in chunks. Write the result to `out`, and return `out`."""
        pieces.allreduce(self, tag, given.reshape(-1), checked(combine), self._tree(), out.reshape(-1))
        return out

    def Reduce_scatter_block(self, sendbuf: Any, recvbuf: Any, op: Any = None) -> None:
        """Combine the buffers of all tasks, and divide the result evenly among them."""
        count = flat(recvbuf, "recvbuf").size // (self.size if is_in_place(sendbuf) else 1)
        self.Reduce_scatter(sendbuf, recvbuf, [count] * self.size, op)

    def Reduce_scatter(
        self, sendbuf: Any, recvbuf: Any, recvcounts: Sequence[int] | None = None, op: Any = None
    ) -> None:
        """Combine the buffers of all tasks, and give `recvcounts[rank]` items of the result to each task."""
        into = flat(recvbuf, "recvbuf")
        if recvcounts is None:
            recvcounts = self.allgather(into.size)
        start, count = sum(recvcounts[: self.rank]), recvcounts[self.rank]
        if is_in_place(sendbuf):
            given, into = into.copy(), into[:count]
        else:
            given = flat(sendbuf, "sendbuf")
        if sum(recvcounts) != given.size:
            raise UsageError(
                f"sendbuf has {given.size} items, but the tasks receive {sum(recvcounts)}: "
                f"recvcounts={list(recvcounts)}"
            )
        check_reduction(given[start : start + count], into, "the part of sendbuf for this task")
        found = np.empty_like(given)
        self.Allreduce(given, found, op)
        fill(into, found[start : start + count], "the reduction")

    def Scan(self, sendbuf: Any, recvbuf: Any, op: Any = None) -> None:
        """Combine the buffers of the tasks from rank 0 up to and including this task."""
        given, into = self._buffers(sendbuf, recvbuf)
        fill_reduced(into, self._scan("Scan", given, op))

    def Exscan(self, sendbuf: Any, recvbuf: Any, op: Any = None) -> None:
        """Combine the buffers of the tasks before this one. On the first task, `recvbuf` is left unchanged."""
        given, into = self._buffers(sendbuf, recvbuf)
        found = self._scan("Exscan", given, op, is_exclusive=True)
        if self.rank:
            fill_reduced(into, found)

    def Gather(self, sendbuf: Any, recvbuf: Any, root: int = 0) -> None:
        """Concatenate the buffers of all tasks in `recvbuf` of `root`."""
        self._gather(sendbuf, recvbuf, root, may_differ=False)

    def Gatherv(self, sendbuf: Any, recvbuf: Any, root: int = 0) -> None:
        """Do the same as `Gather`, for buffers of different sizes."""
        self._gather(sendbuf, recvbuf, root, may_differ=True)

    def _gather(self, sendbuf: Any, recvbuf: Any, root: int, *, may_differ: bool) -> None:
        parts = self._begin_collective("Gather", root).gather(None if is_in_place(sendbuf) else self._content(sendbuf))
        if parts is not None:
            self._fill_parts(self._vector(recvbuf, "recvbuf", may_differ=may_differ), parts)

    def Allgather(self, sendbuf: Any, recvbuf: Any) -> None:
        """Concatenate the buffers of all tasks in `recvbuf` of each task."""
        self._allgather(sendbuf, self._vector(recvbuf, "recvbuf", may_differ=False))

    def Allgatherv(self, sendbuf: Any, recvbuf: Any) -> None:
        """Do the same as `Allgather`, for buffers of different sizes."""
        self._allgather(sendbuf, self._vector(recvbuf, "recvbuf", may_differ=True))

    def _allgather(self, sendbuf: Any, into: Vector | Selections) -> None:
        own = np.asarray(into.part(self.rank)) if is_in_place(sendbuf) else self._content(sendbuf)
        self._fill_parts(into, self._together(_ALLGATHER_BUFFERS, [own], operator.add))

    def Scatter(self, sendbuf: Any, recvbuf: Any, root: int = 0) -> None:
        """Divide the buffer of `root` among all tasks."""
        self._scatter(sendbuf, recvbuf, root, may_differ=False)

    def Scatterv(self, sendbuf: Any, recvbuf: Any, root: int = 0) -> None:
        """Do the same as `Scatter`, for parts of different sizes."""
        self._scatter(sendbuf, recvbuf, root, may_differ=True)

    def _scatter(self, sendbuf: Any, recvbuf: Any, root: int, *, may_differ: bool) -> None:
        is_root = self.rank == root
        parts = self._vector(sendbuf, "sendbuf", may_differ=may_differ).parts() if is_root else []
        found = self._begin_collective("Scatter", root).scatter(parts)
        if not (is_root and is_in_place(recvbuf)):
            self._fill(self._read_buffer(recvbuf, "recvbuf"), found, self._group[root])

    def Alltoall(self, sendbuf: Any, recvbuf: Any) -> None:
        """Send a part of the buffer to each task."""
        self._alltoall(sendbuf, recvbuf, may_differ=False)

    def Alltoallv(self, sendbuf: Any, recvbuf: Any) -> None:
        """Do the same as `Alltoall`, for parts of different sizes."""
        self._alltoall(sendbuf, recvbuf, may_differ=True)

    def _alltoall(self, sendbuf: Any, recvbuf: Any, *, may_differ: bool) -> None:
        into = self._vector(recvbuf, "recvbuf", may_differ=may_differ)
        given = into if is_in_place(sendbuf) else self._vector(sendbuf, "sendbuf", may_differ=may_differ)
        self._fill_parts(into, self._begin_collective("Alltoall").alltoall(given.parts()))

    def _buffers(self, sendbuf: Any, recvbuf: Any) -> tuple[NDArray[Any], NDArray[Any]]:
        """Return a reduction's send and receive buffers as flat arrays. With `MPI.IN_PLACE`, they are the same."""
        into = flat(recvbuf, "recvbuf")
        if is_in_place(sendbuf):
            return into, into
        given = flat(sendbuf, "sendbuf")
        check_reduction(given, into)
        return given, into

    def _fill_parts(self, into: Vector | Selections, parts: Sequence[Any]) -> None:
        """Copy each task's entry of `parts` to its place in the receive buffer `into`. Skip entries that are None.

        This task's own entry is copied first, because it may be a view of memory that the other entries overwrite.
        """
        for rank in (*range(self.rank, self.size), *range(self.rank)):
            if parts[rank] is not None:
                self._fill(into.part(rank), parts[rank], self._group[rank])

    def _begin_collective(self, what: str, root: int = 0, op: Any = None) -> Collective:
        """Begin the next collective call on this communicator. `what` is the name of the collective."""
        root = int(root)
        if not 0 <= root < self.size:
            raise UsageError(f"root={reprlib.repr(root)} is out of range: valid tasks are 0 to {self.size - 1}")
        return Collective(self, self._numbered(describe(what, root, name_of(op))), root)

    # ---- support for the compiled collectives of `NativeComm` ----

    def _reduction(self, op: Any) -> tuple[int, Combine, int, Combine | None, bool]:
        """Return what the compiled all-reduces need to know about `op`. `NativeComm` caches the result.

        Returns
        -------
        tuple
            The tag and the combining function for `allreduce`, the tag and the ufunc for `Allreduce`, and whether `op`
            may modify the objects that it combines. The ufunc is None if `op` has none, and `Allreduce` then falls back
            to `_allreduce`.
        """
        name, elementwise = name_of(op), for_buffers(op)
        fast = elementwise if isinstance(elementwise, np.ufunc) else None
        return describe("allreduce", 0, name), for_objects(op), describe("Allreduce", 0, name), fast, may_change(op)

    def _make_tree(self) -> RankTree:
        """Return the reduction tree for the current placement of the tasks.

        `NativeComm` may cache the tree, because communicators are created anew after a failure has moved tasks.
        """
        return tree(self._services.ranks, self._services.hosts, self._group, self.rank)

    def _mismatch(self, tag: int, source: int, other: int) -> UsageError:
        """Return the error for a mismatch between this task's collective (`tag`) and that of `source` (`other`)."""
        return UsageError(
            f"task {self.rank} called {describe_tag(tag)}, but task {source} called {describe_tag(other)}: all tasks "
            "have to call the same collectives in the same order"
        )

    def _once(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call `function`, which communicates, and return its result. During a replay, return the logged result."""
        services = self._services
        return function(*arguments) if services.mailbox.is_live else services.once(function, *arguments)

    # ---- creating and managing communicators ----

    def Dup(self, info: object = None) -> Comm:
        """Return a separate communicator of the same tasks."""
        found = self._split(type(self), 0, self.rank)
        assert found is not None
        vars(found).update(vars(self), _name="")  # this also copies the layout of a `Grid`
        return found

    Clone = Dup

    def Split(self, color: int = 0, key: int = 0) -> Comm | None:
        """Return a communicator of the tasks with the same `color`, ordered by `key`.

        If `color` is `MPI.UNDEFINED`, return `MPI.COMM_NULL`, or None if the program has not imported mpi4py.
        """
        return self._split(Comm, int(color), int(key)) or comm_null()

    def _split(self, cls: type[C], color: int, key: int) -> C | None:
        """Implement `Split`, with a result of type `cls`. Return None if `color` is negative.

        The tasks also exchange bit masks of the contexts that they use, so that the members of the new communicator all
        choose the same free context.
        """
        mailbox = self._services.mailbox
        entries = self._together(_SPLIT, [(color, key, self.rank, mailbox.used_contexts())], operator.add)
        if color < 0:
            return None
        members = sorted(one for one in entries if one[0] == color)
        context = self._once(mailbox.allocate_context, reduce(operator.or_, (used for *_, used in members)))
        found = cls(self._services, [self._group[rank] for _, _, rank, _ in members], self._group[self.rank], context)
        found.rng = self.rng
        return found

    def grid(self, dims: int | Sequence[int], periods: bool | Sequence[bool] = False) -> Grid:
        """Return a communicator that arranges the same tasks in a Cartesian grid.

        Parameters
        ----------
        dims
            Number of tasks in each dimension. Entries of 0 are chosen automatically. A single integer gives the number
            of dimensions.
        periods
            Whether the grid is periodic: one value for all dimensions, or one per dimension.

        Raises
        ------
        UsageError
            The product of `dims` is not the number of tasks.
        """
        extents = balanced(self.size, (0,) * dims if isinstance(dims, int) else dims)
        rings = (periods,) * len(extents) if isinstance(periods, int) else tuple(map(bool, periods))
        if len(rings) != len(extents):
            raise UsageError(f"periods={periods!r} has {len(rings)} items, but the grid has {len(extents)} dimensions")
        found = self._split(Grid, 0, self.rank)
        assert found is not None
        found._arrange(self.rank, extents, rings)
        return found

    def Create_cart(self, dims: Sequence[int], periods: Any = None, reorder: bool = False) -> Grid | None:
        """Like `grid`, but tasks whose rank is at least the product of `dims` get `MPI.COMM_NULL`.

        `reorder` is ignored: every task keeps its rank.
        """
        needed = prod(dims)
        members = self if not 0 < needed < self.size else self.Split(0 if self.rank < needed else -1, self.rank)
        if not members:
            return comm_null()  # type: ignore[no-any-return]
        found = members.grid(dims, False if periods is None else periods)
        if members is not self:
            members.Free()
        return found

    def Is_inter(self) -> bool:
        """Return False."""
        return False

    def Is_intra(self) -> bool:
        """Return True."""
        return True

    def Get_name(self) -> str:
        """Return the name that was set by `Set_name`."""
        return self._name

    def Set_name(self, name: str) -> None:
        """Give the communicator a name."""
        self._name = name

    _name = ""
    name = property(Get_name, Set_name)
    is_inter, is_intra = property(Is_inter), property(Is_intra)

    def Free(self) -> None:
        """Release this communicator. Freeing the communicator of the whole job does nothing, so it stays usable."""
        if self._context and not self._is_freed:
            self._once(self._services.mailbox.free_context, self._context)
            self._is_freed = True

    free = Disconnect = Free

    def Abort(self, errorcode: int = 0) -> NoReturn:
        """End the job on all processes. The exit status is `errorcode`, or 1 if `errorcode` is 0."""
        raise SystemExit(errorcode or 1)

    if not TYPE_CHECKING:  # a type checker that saw `__getattr__` would accept any attribute name

        def __getattr__(self, name: str) -> NoReturn:
            instead = instead_of(name)
            if instead is None:
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
            raise NotImplementedError(f"comm.{name} is not implemented: {instead}")


class Grid(Comm, GridMethods):
    """A communicator whose tasks form a grid."""

    def Sub(self, remain_dims: Sequence[bool]) -> Grid:
        """Return the subgrid that contains this task, and has only the dimensions for which `remain_dims` is true."""
        keep = [at for at, one in enumerate(remain_dims) if one]
        others = [0 if at in keep else one for at, one in enumerate(self._coords)]
        found = self._split(Grid, int(np.ravel_multi_index(others, self._dims)), self.rank)
        assert found is not None
        found._arrange(found.rank, [self._dims[at] for at in keep], [self._periods[at] for at in keep])
        return found

    def Shift(self, direction: int, disp: int) -> tuple[int, int]:
        """Return the source and destination ranks for a shift by `disp` along the dimension `direction`.

        A rank is `MPI.PROC_NULL` if it would lie beyond the edge of a non-periodic dimension.
        """
        steps = [[sign * disp if at == direction else 0 for at in range(len(self._dims))] for sign in (-1, 1)]
        source, dest = (self._neighbor(*step) for step in steps)
        return proc_null() if source is None else source, proc_null() if dest is None else dest


_BARRIER, _ALLGATHER, _ALLGATHER_BUFFERS, _SPLIT = map(describe, ("barrier", "allgather", "Allgather", "Split"))


def _as_if_sent(value: object) -> Any:
    """Copy `value` in the same way as sending it to another task would."""
    return own_copy(value, Codec())


def _on_copies(combine: Combine) -> Combine:
    """Wrap `combine` so that it works on copies, and cannot modify the original operands."""
    return lambda a, b: combine(_as_if_sent(a), _as_if_sent(b))


def _same(cls: type[Comm], *arguments: Any) -> Comm:
    """Recreate a communicator when a snapshot is unpickled (see `Comm.__reduce__`)."""
    return cls(*arguments)
