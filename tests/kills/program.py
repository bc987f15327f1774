"""A program as plain data.

An epoch has `STAGES` stages, and a task has at most one processor in each. A `Flow` carries values from one stage to a
later one, or to a later epoch, so no graph has a cycle.
"""

from dataclasses import MISSING, dataclass, fields, is_dataclass
from itertools import product
from typing import NamedTuple

STAGES = 4
CHANNELS = ("fan-out", "fan-in", "ring", "all pairs")
REDUCTIONS = ("allreduce", "reduce", "reduce_scatter", "scan")
FROM_ROOT = ("fan-out", "broadcast", "scatter")
TO_ROOT = ("fan-in", "reduce", "gather")


@dataclass(frozen=True)
class Flow:
    """A collective, or some channels with one tag.

    Attributes
    ----------
    kind
        The name of a collective, or one of `CHANNELS`.
    value, size
        The kind of value, from `values.KINDS`, and about how many items it has.
    odd, odd_value
        These tasks put another kind of value.
    op
        For a reduction, one of `values.OPERATIONS`.
    put_at, get_at
        The stages of the two ends.
    put
        ``plain``; ``overwrite`` the value afterwards; ``lend`` it with ``copy=False``; or pass a ``temporary``.
    get
        ``read`` the value; ``change`` it; ``keep`` it for later epochs; ``share`` it with ``copy=False``; get it
        ``twice``, shared and then to change it; or ``update`` the replicated state with it.
    burst
        The number of channels between two tasks.
    is_personal
        Whether each channel has a value of its own. Otherwise a sender puts one object into all of them.
    as_rows
        Whether the items of a scatter or a reduce-scatter are the rows of one array.
    """

    kind: str
    group: tuple
    root: int = 0
    tag: object = 0
    delay: int = 0
    value: str = "ints"
    size: int = 1
    odd: tuple = ()
    odd_value: str = "absent"
    op: str = "sum"
    put_at: int = 0
    get_at: int = STAGES - 1
    put: str = "plain"
    get: str = "read"
    burst: int = 1
    is_personal: bool = False
    as_rows: bool = False

    @property
    def senders(self):
        return (self.root,) if self.kind in FROM_ROOT else self.group

    @property
    def receivers(self):
        return (self.root,) if self.kind in TO_ROOT else self.group

    @property
    def tags(self):
        return [self.tag] if self.burst == 1 else [(str(self.tag), number) for number in range(self.burst)]

    def targets(self, sender):
        """Return the tasks to which a sender has channels."""
        return [self.group[(self.group.index(sender) + 1) % len(self.group)]] if self.kind == "ring" else self.receivers

    def sources(self, receiver):
        """Return the tasks from which a receiver has channels."""
        return [self.group[self.group.index(receiver) - 1]] if self.kind == "ring" else self.senders

    def identities(self):
        """Return what tells its channels, or its collective, from the others of an epoch."""
        if self.kind not in CHANNELS:
            return {(self.kind, self.tag, self.delay, self.group, self.kind in FROM_ROOT + TO_ROOT and self.root)}
        return {(one, *end, self.delay) for one in self.senders for end in product(self.targets(one), self.tags)}


class Step(NamedTuple):
    """What a task does in one stage: it updates the replicated state, gets values, and then puts others."""

    updates: list
    ins: list
    outs: list


@dataclass(frozen=True)
class Program:
    """Some graphs, and the state of their tasks.

    Attributes
    ----------
    graphs, schedule
        Each graph is a tuple of flows. The schedule has the number of a graph for each epoch.
    styles
        For each stage, what its processors do besides: nothing (``plain``), use ``threads``, call MPI on ``COMM_SELF``,
        be ``slow``, or draw ``random`` numbers.
    idlers
        The tasks that compose a processor only for their flows. The others also end each epoch with `State.advance`.
    tables, stride
        The length of each task's table, and the distance between the items that some epochs change. Empty: one item.
    width
        The length of the replicated array, and of the one that most tasks have in common.
    protection
        The tasks protect their state as ``arrays``, as one ``object``, or as ``bytes``. With ``shared``, they protect
        arrays, and declare the common one as shared. With ``nothing``, they only keep it in an attribute.
    habits
        The names of further kinds of state, from `habits.HABITS`.
    dissenters
        The tasks whose common array differs from that of the others.
    sharers, is_immutable
        The tasks that have the replicated array, and whether an update replaces it.
    has_calls
        Whether each epoch leaves a call for `on_commit`.
    spelling
        Chooses among the equivalent ways to call the context.
    """

    tasks: int
    graphs: tuple
    schedule: tuple
    styles: tuple = ("plain",) * STAGES
    idlers: tuple = ()
    tables: tuple = ()
    stride: int = 256
    width: int = 3
    protection: str = "arrays"
    habits: tuple = ()
    dissenters: tuple = ()
    sharers: tuple = ()
    is_immutable: bool = False
    has_calls: bool = False
    returns_tables: bool = False
    spelling: int = 0

    @property
    def epochs(self):
        return len(self.schedule)

    @property
    def flows(self):
        return [flow for graph in self.graphs for flow in graph]

    def sent(self, epoch, is_last=False):
        """Return the flows whose values are put in an epoch. Only a job's last program may leave values in flight."""
        graph = self.graphs[self.schedule[epoch % self.epochs]]  # a task may run ahead of a shutdown
        return [flow for flow in graph if is_last or epoch + flow.delay < self.epochs]

    def received(self, epoch):
        """Return the flows whose values are due in an epoch."""
        delays = sorted({flow.delay for flow in self.flows if flow.delay <= epoch})
        return [flow for delay in delays for flow in self.sent(epoch - delay, True) if flow.delay == delay]

    def steps(self, task, epoch, is_last=False):
        """Return the `Step` of a task for each stage of an epoch."""
        steps = [Step([], [], []) for _ in range(STAGES)]
        for flow in self.received(epoch):
            if task in flow.receivers:
                (steps[flow.get_at].updates if flow.get == "update" else steps[flow.get_at].ins).append(flow)
        for flow in self.sent(epoch, is_last):
            if task in flow.senders:
                steps[flow.put_at].outs.append(flow)
        return steps

    def is_valid(self):
        """Return whether no graph has a channel or a collective twice, and all updates are among the sharers."""
        for graph in self.graphs:
            identities = [one for flow in graph for one in flow.identities()]
            if len(set(identities)) < len(identities):
                return False
        return all(flow.group == self.sharers for flow in self.flows if flow.get == "update")


def timeline(programs):
    """Return the number of the program and its own epoch for each epoch of a job that runs them one after the other."""
    return [(number, epoch) for number, program in enumerate(programs) for epoch in range(program.epochs)]


def source(data, indent=0):
    """Return Python code that builds some dataclasses, without the fields that have their defaults."""
    if is_dataclass(data):
        start, end = f"{type(data).__name__}(", ")"
        defaults = {one.name: one.default if one.default_factory is MISSING else {} for one in fields(data)}
        given = {name: getattr(data, name) for name in defaults if getattr(data, name) != defaults[name]}
        parts = [f"{name}={source(value, indent + 4)}" for name, value in given.items()]
    elif isinstance(data, dict):
        start, end, parts = "{", "}", [f"{key!r}: {value!r}" for key, value in data.items()]
    elif isinstance(data, tuple):
        start, end, parts = "(", ",)" if len(data) == 1 else ")", [source(item, indent + 4) for item in data]
    else:
        return repr(data)
    line = start + ", ".join(parts) + end
    if indent + len(line) <= 110:
        return line
    return "".join([start, *(f"\n{' ' * (indent + 4)}{part}," for part in parts), "\n", " " * indent, end[-1]])
