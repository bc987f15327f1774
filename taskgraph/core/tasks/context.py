"""The `Context` of a task: its neighbors, channels and random numbers in an epoch, and `compose`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol, SupportsFloat, overload

import numpy as np

from taskgraph.core.protocol.graph import Ends, TaskGraph
from taskgraph.core.tasks.channel import InboundChannel, OutboundChannel, checked_tag, delayed_tag
from taskgraph.core.tasks.collective import (
    HOW_TO_COMPOSE,
    CollectiveChannel,
    Operation,
    checked_group,
    checked_operation,
    checked_task,
    end_of,
    limited,
)
from taskgraph.core.tasks.linkage import Linkage, Static
from taskgraph.core.tasks.processor import Compute, HasCompute, Processor, compute_of, refuse_if_suspending
from taskgraph.core.tasks.replicated import (
    Updatable,
    UpdateCall,
    check_function,
    check_inputs,
    meeting_for,
)
from taskgraph.core.tasks.task_messenger import TaskMessenger
from taskgraph.errors import UsageError
from taskgraph.ids import COLLECTIVES, ChannelId, CollectiveId, DelayedTag, Epoch, Group, Tag, TaskId

_ROOM = 128
"""The smallest number of channel ends and processors that a context has room to remember."""
_COMPOSITIONS = 32
"""That room grows to this multiple of the size of the context's largest composition."""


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


class NumberSink(Protocol):
    """Takes what a task logs. `taskgraph.core.snapshots.log.TaskLog` implements this."""

    def add(self, epoch: Epoch, numbers: dict[str, Any]) -> None:
        """Record numbers for an epoch."""


OnCommit = Callable[[Epoch, Callable[..., object], tuple[Any, ...], Mapping[str, Any]], None]
"""Stores a call until an epoch is committed: the epoch, the function, its arguments."""


class Context:
    """Builds a task's graph. `Task.set_epoch` receives the same context, with the same channels, in every epoch.

    The context caches channels and processors, so composing the same graph as an earlier epoch is cheap.

    Attributes
    ----------
    epoch : int
        The epoch being composed or computed.
    task_id : int
        The id of this task, from 0 to ``num_tasks - 1``.
    num_tasks : int
        The number of tasks in the job.

    Examples
    --------
    >>> import taskgraph as tg
    >>> class Greeting(tg.Task):
    ...     def set_epoch(self, ctx, epoch):
    ...         if ctx.task_id == 0:
    ...             ctx.compose(lambda ins, outs: outs[0].put("hello"), outs=ctx.outbound(1, "text"))
    ...         else:
    ...             ctx.compose(lambda ins, outs: print(ins[0].get()), ins=ctx.inbound(0, "text"))
    >>> job = tg.Job("greeting", num_tasks=2, epochs=1)
    >>> job.set_task_builder(lambda task_id: Greeting())
    >>> status = job.start()
    hello
    """

    _belongs_to_one_task = True
    _replicated: Mapping[str, Updatable] = {}
    _stray_collective_in: Epoch | None = None

    def __init__(
        self,
        task_id: TaskId,
        num_tasks: int,
        linkages: Mapping[str, Linkage],
        seed: int,
        shutdown: Callable[[int], None],
        maker: EndMaker,
        on_commit: OnCommit,
        log: NumberSink,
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
        self._log = log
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

        With ``delay=d``, the channel delivers the value that the sender put `d` epochs earlier, and None in the job's
        first `d` epochs. The sender must specify the same delay.

        Raises
        ------
        UsageError
            A task id is out of range, or the tag is not a str, an int, or a tuple of these.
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

        With ``delay=d``, the value is received `d` epochs later and transferred in the meantime. It is always copied.

        Raises
        ------
        UsageError
            A task id is out of range, or the tag is not a str, an int, or a tuple of these.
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
        """Return a collective that combines one value from each task, and gives every task the result.

        Each task lists it in the `outs` of one processor and in the `ins` of a later one. The values are combined along
        a tree determined by the task ids, so the result does not depend on where the tasks run.

        Parameters
        ----------
        tag
            The name of the collective, as for any channel.
        op
            ``"sum"``, ``"max"`` or ``"min"``, applied elementwise to numbers, arrays, tensors, sparse matrices, or
            lists, tuples and dicts of these. Python's `max` and `min` do the same, except that they compare tuples of
            scalars lexicographically. You can also pass a function ``op(a, b)`` of two whole values, where `a` comes
            from the lower task ids and may be modified and returned. Any process may call the function, so it must not
            read task state.
        among
            The ids of the participating tasks, by default all. Every participant must pass the same group.
        delay
            Deliver the result `delay` epochs after the values were put, and compute it in the meantime. The result is
            None in the job's first `delay` epochs. All collectives accept this argument.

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
        """Return a collective like `allreduce`, but only `root` gets the result. It need not be in `among`."""
        return self._collective("reduce", tag, among, root, op, delay)

    def broadcast(
        self, tag: Tag, *, root: TaskId = 0, among: Iterable[TaskId] | None = None, delay: int = 0
    ) -> CollectiveChannel:
        """Return a collective that sends a value from `root` to all tasks in `among`.

        The value is sent to each process only once. The root also receives it, unless `among` excludes the root.
        """
        return self._collective("broadcast", tag, among, root, None, delay)

    def allgather(self, tag: Tag, *, among: Iterable[TaskId] | None = None, delay: int = 0) -> CollectiveChannel:
        """Return a collective that gives every task the list of all tasks' values, ordered by task id."""
        return self._collective("allgather", tag, among, None, None, delay)

    def gather(
        self, tag: Tag, *, root: TaskId = 0, among: Iterable[TaskId] | None = None, delay: int = 0
    ) -> CollectiveChannel:
        """Return a collective like `allgather`, but only `root` gets the list. It need not be in `among`."""
        return self._collective("gather", tag, among, root, None, delay)

    def scatter(
        self, tag: Tag, *, root: TaskId = 0, among: Iterable[TaskId] | None = None, delay: int = 0
    ) -> CollectiveChannel:
        """Return a collective that distributes one item from `root` to each task in `among`.

        The root puts a list with the items in the order of the task ids, or an array with a row for each task.
        """
        return self._collective("scatter", tag, among, root, None, delay)

    def reduce_scatter(
        self, tag: Tag, op: Operation = "sum", *, among: Iterable[TaskId] | None = None, delay: int = 0
    ) -> CollectiveChannel:
        """Return a collective that combines all tasks' items by position, and gives each task one of the results.

        Each task puts a list or an array, as the root of a `scatter` does. The items are combined as in `allreduce`,
        with the same bits. An `op` function is called with two items.
        """
        return self._collective("reduce_scatter", tag, among, None, op, delay)

    def exchange(self, tag: Tag, *, among: Iterable[TaskId] | None = None, delay: int = 0) -> CollectiveChannel:
        """Return a collective into which each task puts ``{receiver: value}``, and gets ``{sender: value}``.

        Receivers need not know their senders, which may change in every epoch. The received dict is sorted by sender. A
        task with nothing to send puts an empty dict. The cost depends on the values sent, not on the number of task
        pairs.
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
            One or several channels from `inbound` and `outbound` respectively, or collectives. The processor runs when
            all `ins` have a value, and must put one value into each of `outs`.

        Raises
        ------
        UsageError
            `compose` was called outside `set_epoch`, or a channel belongs to another task or has the wrong direction.
        GraphError
            Another processor of this epoch already uses the channel. This is raised after `set_epoch` returns.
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

    def update(
        self,
        function: Callable[..., object],
        name: str,
        ins: CollectiveChannel | Sequence[CollectiveChannel] = (),
        *,
        copy: bool = True,
        rng: bool = False,
    ) -> None:
        """Add an update of replicated state to this epoch. It runs once in each process, for all tasks there.

        The processors that a task composes before the update see the old state, and later ones the new state. All tasks
        of the object's group must compose the same updates, in the same order.

        Parameters
        ----------
        function
            Called as ``function(state, *values)``, with one value for each of `ins`. It changes the object in place,
            or returns a new one of the same type, which then replaces it in the attributes of the tasks. It must not
            refer to a task.
        name
            The name that `init` has given to `Framework.replicated`.
        ins
            One or several collectives from `allreduce`, `allgather` or `broadcast`, with or without a delay.
        copy
            If False, the values are read-only and valid until the epoch ends, as with ``get(copy=False)``.
        rng
            If True, the function gets a NumPy generator as its keyword ``rng``, which is seeded from the job's seed,
            `name` and the epoch.

        Raises
        ------
        UsageError
            The task has no such state, the function refers to a task, or an input may differ between tasks.
        """
        check_function(name, function)
        refuse_if_suspending(function)
        if not isinstance(name, str) or name not in self._replicated:
            known = ", ".join(map(repr, self._replicated)) or "none: call framework.replicated in init"
            raise UsageError(f"update: task {self._task} has no replicated state named {name!r:.60}; it has {known}")
        state, inputs = self._replicated[name], _several(ins)
        check_inputs(name, inputs)
        earlier = tuple([end.id for processor in self._composed() for end in processor.ins])
        function_name = getattr(getattr(function, "func", function), "__name__", "function")
        number, is_joint, tag = meeting_for(state.id, function_name, tuple([channel.id for channel in inputs]), earlier)
        kind = "joint update" if is_joint else "local update"
        meeting = self._collective(kind, tag, state.id.group, None, "sum", 0)
        self._compose_update(state, UpdateCall(function, self.epoch, number, copy, rng), meeting, inputs)

    def _compose_update(
        self, state: Updatable, call: UpdateCall, meeting: CollectiveChannel, inputs: Sequence[object]
    ) -> None:
        """Compose the two processors of an update. They are compiled, as is the subclass that does this."""
        raise NotImplementedError

    @property
    def rng(self) -> np.random.Generator:
        """The task's random number generator for this epoch. A repeated epoch draws the same numbers, on any rank."""
        if self._rng is None:
            self._rng = np.random.default_rng(np.random.SeedSequence(self._seed, spawn_key=(self._task, self.epoch)))
        return self._rng

    def shutdown(self, status: int = 0) -> None:
        """Make this epoch the last one. All tasks finish it, then `exit` is called and `Job.start` returns.

        Parameters
        ----------
        status
            The status that `Job.start` returns on every rank, from 0 to 255. If several tasks call `shutdown`, the
            highest status wins.
        """
        self._shutdown(status)

    def on_commit(self, function: Callable[..., object], *arguments: Any, **keywords: Any) -> None:
        """Defer a call until this epoch can no longer be rolled back. Use it to print, write files or send messages.

        Call `on_commit` from `set_epoch` or a processor. The deferred calls run in order on the task's rank, between
        epochs, and before `exit`. Each normally runs once. A process failure repeats only the call that it interrupted,
        but losing a whole host may repeat all calls since the last snapshot.

        Parameters
        ----------
        function
            A method of the task, or any other function. When it runs, the attributes of the task may already have the
            values of a later epoch.
        *arguments, **keywords
            The function's arguments. They are copied immediately, including arrays.

        Raises
        ------
        UsageError
            An argument cannot be copied, such as an open file, or `on_commit` was called between two epochs.
        """
        self._on_commit(self.epoch, function, arguments, keywords)

    def log(self, /, **numbers: SupportsFloat) -> None:
        """Record numbers for this epoch, as in ``ctx.log(loss=0.3)``.

        The progress line and ``taskgraph top`` show the newest values, and the report draws their curves. If several
        tasks log under one name, these show the mean. With the option ``log``, the finished job leaves a CSV file that
        has each value exactly once, whatever has failed. Logging never causes a snapshot.

        Parameters
        ----------
        **numbers
            Python or NumPy numbers, or tensors with one element. Write ``**{"train/loss": x}`` for other names.

        Raises
        ------
        UsageError
            A value is not one real number, or `log` was called between two epochs.
        """
        self._log.add(self.epoch, numbers)

    @property
    def _task_log(self) -> NumberSink:
        """Takes numbers for any step. For loop programs."""
        return self._log

    @property
    def _messenger(self) -> TaskMessenger:
        """Sends values to tasks, outside of channels. For loop programs."""
        return self._maker.messenger

    @property
    def _has_stray_collective(self) -> bool:
        """Whether a processor has made a collective in this epoch, too late to compose it."""
        return self._stray_collective_in == self.epoch

    def _begin(self, epoch: Epoch) -> None:
        """Start the composition of an epoch."""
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

    def _discard_composition(self) -> None:
        """Discard the composition: tasks have moved, so its channels are no longer connected."""
        self._composing = False
        self._processors = []
        self._known.clear()

    def _finish(self) -> bool:
        """End the composition. Return True if it differs from that of the epoch before."""
        self._composing = False
        if self._count < len(self._processors):
            del self._processors[self._count :]
            self._changed = True
        return self._changed

    def _composed(self) -> list[Processor]:
        """Return the processors that this epoch has composed so far."""
        return self._processors[: self._count]

    def _graph(self) -> TaskGraph:
        """Return the composition as a plain value."""
        return tuple(
            Ends(tuple(c.id for c in p.ins), tuple(c.id for c in p.outs), getattr(p.compute, "__name__", ""))
            for p in self._processors
        )

    def _ask(self, linkage: str) -> tuple[TaskId, ...]:
        if linkage not in self._linkages:
            known = ", ".join(map(repr, self._linkages)) or "none. Call add_topology or add_linkage before start"
            raise UsageError(
                f"linkage {linkage!r} is unknown to task {self._task}, epoch {self.epoch}; known linkages: {known}"
            )
        linked = self._linkages[linkage](self._task, self._num_tasks, self.epoch)
        if not isinstance(linked, Iterable):
            raise UsageError(f"linkage {linkage!r} returned {linked!r} for task {self._task}: return task ids")
        source = f"linkage {linkage!r}"
        ids = tuple(self._task_id(task, source) for task in limited(linked, self._num_tasks, source))
        self._neighbors[linkage] = ids
        return ids

    def _task_id(self, task: Any, source: str) -> TaskId:
        return checked_task(task, self._num_tasks, source)

    def _make(self, known: dict[Any, Any], call: str, task: Any, tag: Tag) -> Any:
        """Return the channel end for a task, or a tuple of ends for several tasks. Each is created only once."""
        tag = _checked(tag)
        if isinstance(task, Iterable) and not isinstance(task, str) and getattr(task, "ndim", True):
            tasks = tuple(self._task_id(one, call) for one in limited(task, self._num_tasks, call))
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
        name, function = (
            (op, None) if type(op) is str or COLLECTIVES[kind].joins != "op" else checked_operation(kind, op)
        )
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
        try:
            tag = _checked(tag)
        except UsageError as error:
            raise UsageError(f"{error}. {HOW_TO_COMPOSE}") from None
        if not self._composing:
            self._stray_collective_in = self.epoch
        pattern, group = COLLECTIVES[kind], range(self._num_tasks) if among is None else among
        if type(among) is range:
            group = checked_group(kind, among, self._num_tasks)
        root = self._task_id(root, f"{kind}: root=") if "root" in (pattern.puts, pattern.gets) else None
        name = checked_operation(kind, op)[0] if pattern.joins == "op" else ""
        return self._ends_of(CollectiveId(kind, tag, group, root, name), op)

    def _ends_of(self, collective: CollectiveId, op: object) -> CollectiveChannel:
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
                    raise UsageError(f"compose was given {channel!r} where a channel from ctx.{call} was expected")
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
