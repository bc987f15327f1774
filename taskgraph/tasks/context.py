"""The `Context` of a task: its neighbors, channels and random numbers in an epoch, and `compose`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol, overload

import numpy as np

from taskgraph.errors import UsageError
from taskgraph.ids import ChannelId, CollectiveId, DelayedTag, Epoch, Group, Tag, TaskId
from taskgraph.protocol.graph import Ends, TaskGraph
from taskgraph.tasks.channel import InboundChannel, OutboundChannel, checked_tag, delayed_tag
from taskgraph.tasks.collective import (
    CollectiveChannel,
    Operation,
    checked_group,
    checked_operation,
    checked_task,
    end_of,
)
from taskgraph.tasks.linkage import Linkage, Static
from taskgraph.tasks.processor import Compute, HasCompute, Processor, compute_of
from taskgraph.tasks.task_messenger import TaskMessenger

_ROOM = 128
"""A context remembers at least so many channel ends and processors."""
_COMPOSITIONS = 32
"""It has room for so many compositions of the size of the largest."""
_WITH_ROOT = ("reduce", "broadcast", "gather", "scatter")


class EndMaker(Protocol):
    """Creates channels and processors. It is passed in, so that this module does not depend on a transport."""

    @property
    def messenger(self) -> TaskMessenger:
        """Sends values to tasks, outside of channels."""

    def inbound(self, channel: ChannelId) -> InboundChannel:
        """Return the receiving end of a channel."""

    def outbound(self, channel: ChannelId) -> OutboundChannel:
        """Return the sending end of a channel."""

    def collective(self, collective: CollectiveId, task: TaskId) -> CollectiveChannel:
        """Return the ends that a task has of a collective."""

    def processor(
        self, task: TaskId, index: int, compute: Compute, ins: tuple[Any, ...], outs: tuple[Any, ...]
    ) -> Processor:
        """Return a processor."""


OnCommit = Callable[[Epoch, Callable[..., object], tuple[Any, ...], Mapping[str, Any]], None]
"""Stores a call until an epoch is committed: the epoch, the function, its arguments."""


class Context:
    """The argument of `Task.set_epoch`. A task gets the same object, with the same channels, in every epoch.

    An epoch that composes the same graph as the one before costs a comparison. One that goes back to an earlier graph
    costs little more: the context remembers its channels and processors.

    Attributes
    ----------
    epoch : int
        The epoch being composed or computed.
    task_id : int
        This task, from 0 to ``num_tasks - 1``.
    num_tasks : int
        The number of tasks of the job.
    """

    def __init__(
        self,
        task_id: TaskId,
        num_tasks: int,
        linkages: Mapping[str, Linkage],
        seed: int,
        shutdown: Callable[[int], None],
        maker: EndMaker,
        on_commit: OnCommit,
    ) -> None:
        self.epoch: Epoch = -1
        self.task_id, self.num_tasks = task_id, num_tasks  # for the program, which may assign them
        self._task = task_id
        self._num_tasks = num_tasks
        self._linkages = linkages
        self._varying = {name for name, linkage in linkages.items() if not isinstance(linkage, Static)}
        self._seed = seed
        self._shutdown = shutdown
        self._maker = maker
        self._on_commit = on_commit
        self._rng: np.random.Generator | None = None
        self._composing = False
        self._count = 0
        self._changed = False
        self._processors: list[Any] = []
        self._neighbors: dict[str, tuple[TaskId, ...]] = {}
        self._inbound: dict[tuple[Any, Tag], Any] = {}
        self._outbound: dict[tuple[Any, ...], Any] = {}  # the collectives too
        self._known: dict[tuple[int, tuple[Any, ...], tuple[Any, ...]], Any] = {}  # processors by index and channels
        self._room = _ROOM

    def neighbors(self, linkage: str) -> tuple[TaskId, ...]:
        """Return the ids of the tasks that `linkage` connects this task to in this epoch."""
        known = self._neighbors.get(linkage)
        return known if known is not None else self._ask(linkage)

    @overload
    def inbound(self, task: TaskId, tag: Tag, *, delay: int = 0) -> InboundChannel: ...
    @overload
    def inbound(self, task: Iterable[TaskId], tag: Tag, *, delay: int = 0) -> list[InboundChannel]: ...

    def inbound(
        self, task: TaskId | Iterable[TaskId], tag: Tag, *, delay: int = 0
    ) -> InboundChannel | list[InboundChannel]:
        """Return the channel from a task, or a list with the channels from several tasks, in the order given.

        With ``delay=d`` it delivers the value that the other task has put `d` epochs earlier, into an out channel with
        the same delay. In the first `d` epochs of the job it delivers None.

        Raises
        ------
        UsageError
            A task id is out of range, or the tag is no str, int or tuple of these.
        """
        tag = delayed_tag(tag, delay)
        try:
            known = self._inbound.get((task, tag))
        except TypeError:  # a list of tasks
            known = None
        if known is None:
            known = self._make(self._inbound, "inbound", task, tag)
        return list(known) if type(known) is tuple else known

    @overload
    def outbound(self, task: TaskId, tag: Tag, *, delay: int = 0) -> OutboundChannel: ...
    @overload
    def outbound(self, task: Iterable[TaskId], tag: Tag, *, delay: int = 0) -> list[OutboundChannel]: ...

    def outbound(
        self, task: TaskId | Iterable[TaskId], tag: Tag, *, delay: int = 0
    ) -> OutboundChannel | list[OutboundChannel]:
        """Return the channel to a task, or a list with the channels to several tasks, in the order given.

        With ``delay=d`` its value is received `d` epochs later, and travels meanwhile. It is always copied.

        Raises
        ------
        UsageError
            A task id is out of range, or the tag is no str, int or tuple of these.
        """
        tag = delayed_tag(tag, delay)
        try:
            known = self._outbound.get((task, tag))
        except TypeError:  # a list of tasks
            known = None
        if known is None:
            known = self._make(self._outbound, "outbound", task, tag)
        return list(known) if type(known) is tuple else known

    def allreduce(
        self, tag: Tag, op: Operation = "sum", *, among: Iterable[TaskId] | None = None, delay: int = 0
    ) -> CollectiveChannel:
        """Return a collective that combines a value of each task, and gives the result to each.

        Each task composes it among the `outs` of one processor, and among the `ins` of a later one. The values are
        combined along a tree that the ids of the tasks fix, so the bits do not depend on where the tasks run.

        Parameters
        ----------
        tag
            The name of the collective, as for any channel.
        op
            ``"sum"``, ``"max"`` or ``"min"``, element by element: of numbers, arrays, tensors or sparse matrices, or of
            lists, tuples or dicts of these. Python's `max` and `min` do the same, but compare a tuple of scalars as a
            whole. Or a function ``op(a, b)`` of two whole values, where `a` is from the tasks with the lower ids. It
            may change and return `a`. Any process may call it, so it must read no state.
        among
            The ids of the tasks that take part; None: all. Each of them gives the same group.
        delay
            The result is that of the values which were put so many epochs earlier, and is computed meanwhile. In the
            first `delay` epochs of the job it is None. Every kind of collective takes this.

        Raises
        ------
        UsageError
            The tag, the operation or a task id is not valid.
        """
        return self._collective("allreduce", tag, among, None, op, delay)

    def reduce(
        self,
        tag: Tag,
        op: Operation = "sum",
        *,
        root: TaskId = 0,
        among: Iterable[TaskId] | None = None,
        delay: int = 0,
    ) -> CollectiveChannel:
        """Return a collective like `allreduce`, whose result only `root` gets. That need not be `among` the others."""
        return self._collective("reduce", tag, among, root, op, delay)

    def broadcast(
        self, tag: Tag, *, root: TaskId = 0, among: Iterable[TaskId] | None = None, delay: int = 0
    ) -> CollectiveChannel:
        """Return a collective into which `root` puts a value, and from which all tasks `among` get it.

        The value travels to each process once. The root gets it too, unless `among` leaves it out.
        """
        return self._collective("broadcast", tag, among, root, None, delay)

    def allgather(self, tag: Tag, *, among: Iterable[TaskId] | None = None, delay: int = 0) -> CollectiveChannel:
        """Return a collective into which each task puts a value, and from which each gets the list of all, by id."""
        return self._collective("allgather", tag, among, None, None, delay)

    def gather(
        self, tag: Tag, *, root: TaskId = 0, among: Iterable[TaskId] | None = None, delay: int = 0
    ) -> CollectiveChannel:
        """Return a collective like `allgather`, whose list only `root` gets. That need not be `among` the others."""
        return self._collective("gather", tag, among, root, None, delay)

    def scatter(
        self, tag: Tag, *, root: TaskId = 0, among: Iterable[TaskId] | None = None, delay: int = 0
    ) -> CollectiveChannel:
        """Return a collective into which `root` puts an item for each task `among`, and from which each gets its own.

        The root puts a list with the items in the order of the task ids, or an array with a row for each task.
        """
        return self._collective("scatter", tag, among, root, None, delay)

    def reduce_scatter(
        self, tag: Tag, op: Operation = "sum", *, among: Iterable[TaskId] | None = None, delay: int = 0
    ) -> CollectiveChannel:
        """Return a collective into which each task puts an item for each, and gets the combination of those for it.

        Each task puts a list or an array, as the root of a `scatter` does. The items are combined as in `allreduce`,
        with the same bits. A function in `op` gets two items.
        """
        return self._collective("reduce_scatter", tag, among, None, op, delay)

    def exchange(self, tag: Tag, *, among: Iterable[TaskId] | None = None, delay: int = 0) -> CollectiveChannel:
        """Return a collective into which each task puts ``{receiver: value}``, and gets ``{sender: value}``.

        A receiver need not know its senders, which may differ in each epoch. The dict that it gets is sorted by sender.
        A task with nothing to send puts an empty dict. The cost follows the values, and not the pairs of tasks.
        """
        return self._collective("exchange", tag, among, None, None, delay)

    def compose(
        self,
        processor: Compute | HasCompute,
        ins: InboundChannel | CollectiveChannel | Sequence[InboundChannel | CollectiveChannel] = (),
        outs: OutboundChannel | CollectiveChannel | Sequence[OutboundChannel | CollectiveChannel] = (),
    ) -> None:
        """Add a processor to this epoch. It runs once, after the processors that this task composed before it.

        Parameters
        ----------
        processor
            Called as ``processor(ins, outs)``, or as ``processor.compute(ins, outs)`` if it has that method. Both
            arguments are tuples of channels.
        ins, outs
            Channels from `inbound` and `outbound`, or collectives; one or several. A processor without `outs` is a sync
            point.

        Raises
        ------
        UsageError
            `compose` was called outside `set_epoch`, or an argument is no channel of this task in this direction.
        GraphError
            Another processor of this epoch uses the channel already. Raised when `set_epoch` has returned.
        """
        if not self._composing:
            raise UsageError(
                "compose was called outside set_epoch: the graph of an epoch is fixed when set_epoch returns"
            )
        ins_ = tuple([end_of(channel, "ins", self._task) for channel in _several(ins)])
        outs_ = tuple([end_of(channel, "outs", self._task) for channel in _several(outs)])
        compute, at = compute_of(processor), self._count
        known = self._processors[at] if at < len(self._processors) else None
        if known is not None and known.ins == ins_ and known.outs == outs_:
            known.compute = compute
        else:
            self._replace(at, compute, ins_, outs_)
        self._count = at + 1

    @property
    def rng(self) -> np.random.Generator:
        """Random number generator of this task in this epoch. After a failure the numbers are the same, on any rank."""
        if self._rng is None:
            self._rng = np.random.default_rng(np.random.SeedSequence(self._seed, spawn_key=(self._task, self.epoch)))
        return self._rng

    def shutdown(self, status: int = 0) -> None:
        """Make this epoch the last one. All tasks finish it, then `exit` is called and `Job.start` returns.

        Parameters
        ----------
        status
            What `Job.start` returns on every rank, 0 to 255. If several tasks call `shutdown`, the highest counts.
        """
        self._shutdown(status)

    def on_commit(self, function: Callable[..., object], *arguments: Any, **keywords: Any) -> None:
        """Call a function when this epoch can no longer be undone. Use it to print, write files or send messages.

        Call `on_commit` in `set_epoch` or in a processor. The functions run on the rank that runs the task, between
        two epochs and in the order of the `on_commit` calls; those of the last epoch run before `exit`. Each runs
        once. After a failure only the function that was interrupted runs again. After the loss of a whole host,
        functions that ran since the last snapshot may run again.

        Parameters
        ----------
        function
            A method of the task, or any other function. When it runs, the attributes of the task may already have the
            values of a later epoch.
        *arguments, **keywords
            Arguments of the function. They are copied when `on_commit` is called, arrays included.

        Raises
        ------
        UsageError
            An argument cannot be copied, such as an open file, or `on_commit` was called between two epochs.
        """
        self._on_commit(self.epoch, function, arguments, keywords)

    @property
    def messenger(self) -> TaskMessenger:
        """Sends values to tasks, outside of channels. For loop programs."""
        return self._maker.messenger

    def begin(self, epoch: Epoch) -> None:
        """Start the composition of an epoch. For the framework."""
        self.epoch = epoch
        self._rng = None
        self._count = 0
        self._changed = False
        self._composing = True
        remembered = len(self._inbound) + len(self._outbound) + len(self._known)
        if remembered > self._room:
            size = sum(1 + len(processor.ins) + len(processor.outs) for processor in self._processors)
            self._room = max(self._room, _COMPOSITIONS * size)
        if remembered > self._room:  # with tags that change it would only grow
            self._inbound.clear()
            self._outbound.clear()
            self._known.clear()
        if self._varying:
            self._neighbors = {name: ids for name, ids in self._neighbors.items() if name not in self._varying}

    def discard_composition(self) -> None:
        """Discard the composition: tasks have moved, so its channels are no longer connected. For the framework."""
        self._composing = False
        self._processors = []
        self._known.clear()

    def finish(self) -> bool:
        """End the composition. Return True if it differs from that of the epoch before. For the framework."""
        self._composing = False
        if self._count < len(self._processors):
            del self._processors[self._count :]
            self._changed = True
        return self._changed

    def composed(self) -> list[Processor]:
        """Return the processors that this epoch has composed so far. For the framework."""
        return self._processors[: self._count]

    def graph(self) -> TaskGraph:
        """Return the composition as a plain value. For the framework."""
        return tuple(
            Ends(tuple(c.id for c in p.ins), tuple(c.id for c in p.outs), getattr(p.compute, "__name__", ""))
            for p in self._processors
        )

    def _ask(self, linkage: str) -> tuple[TaskId, ...]:
        if linkage not in self._linkages:
            known = ", ".join(map(repr, self._linkages)) or "none, call add_topology or add_linkage before start"
            raise UsageError(
                f"linkage {linkage!r} is unknown to task {self._task}, epoch {self.epoch}; known linkages: {known}"
            )
        linked = self._linkages[linkage](self._task, self._num_tasks, self.epoch)
        if not isinstance(linked, Iterable):
            raise UsageError(f"linkage {linkage!r} returned {linked!r} for task {self._task}: return task ids")
        ids = tuple(self._task_id(task, f"linkage {linkage!r}") for task in linked)
        self._neighbors[linkage] = ids
        return ids

    def _task_id(self, task: Any, source: str) -> TaskId:
        return checked_task(task, self._num_tasks, source)

    def _make(self, known: dict[Any, Any], call: str, task: Any, tag: Tag) -> Any:
        """Return the channel end for a task, or a tuple of ends for several tasks. Each is created only once."""
        tag = _checked(tag)
        if isinstance(task, Iterable) and not isinstance(task, str) and getattr(task, "ndim", True):
            tasks = tuple(self._task_id(one, call) for one in task)
            ends = tuple(known.get((one, tag)) or self._make(known, call, one, tag) for one in tasks)
            known[tasks, tag] = ends
            return ends
        other = self._task_id(task, call)
        if (other, tag) not in known:
            channel = ChannelId(other, self._task, tag) if call == "inbound" else ChannelId(self._task, other, tag)
            known[other, tag] = getattr(self._maker, call)(channel)
        return known[other, tag]

    def _collective(
        self, kind: str, tag: Tag, among: Any, root: TaskId | None, op: Any, delay: int
    ) -> CollectiveChannel:
        """Return the ends of a collective. Each is created only once."""
        tag = delayed_tag(tag, delay)
        name, function = (op, None) if type(op) is str or "reduce" not in kind else checked_operation(kind, op)
        if among is not None and type(among) not in (range, Group):
            among = checked_group(kind, among, self._num_tasks)
        key = kind, tag, among, root, op if op is max or op is min else name
        try:
            known: CollectiveChannel | None = self._outbound.get(key)
        except TypeError:  # not hashable, so not valid: `_make_collective` says why
            known = None
        if known is None:
            known = self._outbound[key] = self._make_collective(kind, tag, among, root, op)
        if function is not None:
            known.function = function
        return known

    def _make_collective(self, kind: str, tag: Tag, among: Any, root: TaskId | None, op: Any) -> CollectiveChannel:
        group = range(self._num_tasks) if among is None else among
        if type(among) is range:
            group = checked_group(kind, among, self._num_tasks)
        root = self._task_id(root, f"{kind}: root=") if kind in _WITH_ROOT else None
        name = checked_operation(kind, op)[0] if "reduce" in kind else ""
        collective = CollectiveId(kind, _checked(tag), group, root, name)
        key = collective, op is max or op is min, None
        if key not in self._outbound:  # other arguments may have named it
            self._outbound[key] = self._maker.collective(collective, self._task)
        made: CollectiveChannel = self._outbound[key]
        return made

    def _replace(self, index: int, compute: Compute, ins: tuple[Any, ...], outs: tuple[Any, ...]) -> None:
        """Make a processor the one at `index` of this epoch. It is created only once."""
        try:
            known = self._known.get((index, ins, outs))
        except TypeError:  # not hashable, so no channel: `_make_processor` refuses it
            known = None
        if known is None:
            known = self._known[index, ins, outs] = self._make_processor(index, compute, ins, outs)
        known.compute = compute
        self._processors[index : index + 1] = [known]
        self._changed = True

    def _make_processor(self, index: int, compute: Compute, ins: tuple[Any, ...], outs: tuple[Any, ...]) -> Any:
        for channels, call, wanted in ((ins, "inbound", "destination"), (outs, "outbound", "source")):
            for channel in channels:
                if not hasattr(channel, "id") or hasattr(channel, "get") != (call == "inbound"):
                    raise UsageError(f"compose was given {channel!r} where a channel of ctx.{call} belongs")
                is_collective = isinstance(channel.id, CollectiveId)
                if (channel.task if is_collective else getattr(channel.id, wanted)) != self._task:
                    raise UsageError(f"compose was given {channel!r}, a channel of another task")
        return self._maker.processor(self._task, index, compute, ins, outs)


def _checked(tag: Any) -> Any:
    return tag if isinstance(tag, DelayedTag) else checked_tag(tag)


def _several(channels: Any) -> tuple[Any, ...]:
    """Return one channel, or any other iterable of channels, as a tuple."""
    if type(channels) is list or type(channels) is tuple or isinstance(channels, Iterable):
        return tuple(channels)
    return (channels,)
