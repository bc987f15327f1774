"""Draw programs. Each one uses a few of the features, often, which finds more than a little of all of them does.

That is swarm testing (Groce and others, ISSTA 2012).
"""

import random
from dataclasses import dataclass, replace

from tests.kills import values
from tests.kills.habits import HABITS
from tests.kills.program import CHANNELS, REDUCTIONS, STAGES, Flow, Program

COLLECTIVES = ("allreduce", "reduce", "allgather", "gather", "broadcast", "scatter", "exchange")
TAGS = (0, 1, 7, -3, 1 << 40, "a", "halo", ("edge", 1), (2, 3))
PUTS = ("plain", "overwrite", "lend", "temporary")
GETS = ("read", "change", "keep", "share", "twice")
STYLES = ("plain",) * 15 + ("threads", "threads", "COMM_SELF", "slow", "random")
CHANGES = (
    *[("group",)] * 5,
    *[(name,) for name in ("root", "tag", "delay", "size")],
    ("put_at", "get_at"),
    ("value", "op", "odd", "odd_value", "as_rows"),
)
"""The fields of a flow that may differ between two graphs of a program."""
FLAT_ARRAYS = ("ints", "floats", "float32")

SHORT, MEDIUM, LONG = (1, 3, 60, 200), (1, 130, 490, 510, 900, 2100, 4096), (3, 2100, 9000, 33_000, 70_000)
"""Sizes in items of 8 bytes, around the limits of taskgraph and of MPI."""
MOST_ITEMS = 1 << 19
"""All receivers of a flow get about this many items at most, which keeps the series quick."""


@dataclass(frozen=True)
class Scope:
    """What the programs of one job have in common."""

    tasks: int
    sizes: tuple = MEDIUM
    most_items: int = MOST_ITEMS
    libraries: tuple = ()
    is_loop: bool = False


def some(rng, choices, most):
    """Return between one and `most` of the choices."""
    return rng.sample(list(choices), rng.randint(1, min(most, len(choices))))


def draw(rng, scope, epochs):
    """Return a program for `scope`."""
    tasks = range(scope.tasks)
    swarm = Swarm(rng, scope)
    graphs = [swarm.graph([swarm.flow() for _ in range(rng.choice([1, 2, 3, 4, 6]))])]
    for _ in range(rng.choice([0, 1, 1, 1, 2, 2, 3, epochs - 1])):
        graphs.append(swarm.variant(rng.choice(graphs)))
    period = rng.choice([1, 1, 2, None])
    schedule = [(epoch // period if period else rng.randrange(99)) % len(graphs) for epoch in range(epochs)]
    program = Program(
        scope.tasks,
        tuple(graphs),
        tuple(schedule),
        tables=rng.choice([(), (), tuple(rng.choice([1, 700, 20_000]) for _ in tasks)]),
        stride=rng.choice([256, 300, 5000]),
        width=rng.choice([3, 3, 200, 3000]),
        has_calls=rng.random() < 0.2,
        returns_tables=rng.random() < 0.6,
        spelling=rng.randrange(10**6),
    )
    if scope.is_loop:
        return program
    program = replace(
        program,
        styles=tuple(rng.choice(STYLES) for _ in range(STAGES)),
        idlers=tuple(task for task in tasks[1:] if rng.random() < 0.15),
        protection=rng.choice(["arrays", "arrays", "shared", "object", "bytes"]),
        dissenters=tuple(task for task in tasks if rng.random() < 0.15),
        sharers=swarm.sharers,
        is_immutable=rng.random() < 0.3,
    )
    return with_unprotected_state(random.Random(program.spelling), program)


def with_unprotected_state(rng, program):
    """Return a program that may protect nothing, and may have more state. A ``save`` function has to cover all."""
    if rng.random() < 0.35:
        program = replace(program, protection="nothing")
    has_habits = program.protection != "bytes" and rng.random() < (0.8 if program.protection == "nothing" else 0.3)
    return replace(program, habits=tuple(some(rng, HABITS, 4)) if has_habits else ())


def with_long_transfers(rng, program, scope):
    """Return a program in which many long values travel between all tasks, while a slow processor runs."""
    size, everyone = rng.choice(scope.sizes[-2:]), tuple(range(program.tasks))
    burst = max(1, min(8, 8 * scope.most_items // (size * program.tasks**2)))
    kind = "all pairs" if size * program.tasks**2 <= 8 * scope.most_items else "ring"
    flow = Flow(kind, everyone, tag="long", size=size, burst=burst, is_personal=True, put=rng.choice(PUTS))
    styles = program.styles if scope.is_loop else (program.styles[0], "slow", *program.styles[2:])
    return replace(program, graphs=tuple((*graph, flow) for graph in program.graphs), styles=styles)


class Swarm:
    """The features of one program, from which its flows are drawn."""

    def __init__(self, rng, scope):
        self.rng, self.scope, self.everyone = rng, scope, tuple(range(scope.tasks))
        own = "scan" if scope.is_loop else "reduce_scatter"
        self.kinds = some(
            rng, (*CHANNELS, "fan-out", "fan-out", *COLLECTIVES, "allreduce", own), 8 if scope.is_loop else 5
        )
        self.puts, self.gets, self.tags = some(rng, PUTS, 3), some(rng, GETS, 3), some(rng, TAGS, 5)
        self.delays = (0,) if scope.is_loop else rng.choice([(0,), (0,), (0, 0, 1), (0, 1, 2, 3), (2,)])
        self.sharers = self.group() if not scope.is_loop and rng.random() < 0.3 else ()
        self.changes, self.sizes = some(rng, CHANGES, 3), [*some(rng, scope.sizes, 3), scope.sizes[-1]]
        self.array_share = rng.choice([0.2, 0.5, 0.9])

    def group(self):
        if self.scope.is_loop or self.rng.random() < 0.4:
            return self.everyone
        return tuple(sorted(some(self.rng, self.everyone, len(self.everyone))))

    def graph(self, flows):
        """Return the flows that fit into one epoch."""
        graph, taken = [], set()
        for flow in flows:
            if taken.isdisjoint(flow.identities()):
                graph.append(flow)
                taken |= flow.identities()
        return tuple(graph)

    def variant(self, graph):
        """Return a graph that differs in a few places, so that it shares channels and processors with the other."""
        flows = list(graph)
        for _ in range(self.rng.choice([1, 1, 2, 3])):
            at, chance = self.rng.randrange(len(flows) + 1), self.rng.random()
            if not flows or chance < 0.15:
                flows.insert(at, self.flow())
            elif chance < 0.25:
                del flows[at - 1]
            else:
                flows[at - 1] = self.changed(flows[at - 1])
        return self.graph(flows)

    def changed(self, flow):
        rng, other = self.rng, self.flow(flow.kind)
        toggled = tuple(sorted({*flow.group} ^ {rng.choice(self.everyone)}))
        if toggled and not self.scope.is_loop and rng.random() < 0.6:
            other = replace(other, group=toggled)
        return self.fitted(replace(flow, **{name: getattr(other, name) for name in rng.choice(self.changes)}))

    def flow(self, kind=None):
        rng = self.rng
        is_update = kind is None and self.sharers and rng.random() < 0.4
        kind = kind or rng.choice(["allreduce", "allgather", "broadcast"] if is_update else self.kinds)
        flow = Flow(
            kind,
            self.sharers if is_update else self.group(),
            root=rng.choice(self.everyone),
            tag=rng.choice(self.tags),
            delay=rng.choice(self.delays),
            size=rng.choice(self.sizes),
            put_at=rng.choice([0, 0, 0, 1, 2, 3]),
            get_at=rng.randrange(STAGES),
            put=rng.choice(self.puts),
            get="update" if is_update else rng.choice(self.gets),
            burst=rng.choice([1, 1, 1, 1, 2, 3, 20]) if kind in CHANNELS else 1,
            is_personal=rng.random() < 0.4,
        )
        flow = self.with_operands(flow) if kind in REDUCTIONS else self.with_values(flow)
        has_rows = "scatter" in kind and flow.value in FLAT_ARRAYS and (not flow.odd or flow.odd_value == "absent")
        return self.fitted(replace(flow, as_rows=has_rows and rng.random() < 0.5))

    def value(self, kinds):
        if self.scope.libraries and self.rng.random() < 0.5:
            return self.rng.choice(self.scope.libraries)
        return self.rng.choice(FLAT_ARRAYS if self.rng.random() < self.array_share else list(kinds))

    def odd(self):
        return tuple(sorted(some(self.rng, self.everyone, self.scope.tasks))) if self.rng.random() < 0.3 else ()

    def with_values(self, flow):
        kinds = [*values.NUMERIC, *values.SUMMABLE, *values.OTHERS, "own table"]
        if odd := self.odd():
            flow = replace(flow, odd=odd, odd_value=self.rng.choice(kinds))
        return replace(flow, value=self.value(kinds))

    def with_operands(self, flow):
        rng = self.rng
        if self.scope.is_loop:  # the order of a scan's sums is not specified
            return replace(flow, value="ints" if flow.kind == "scan" else rng.choice(["ints", "floats", "float"]))
        op = rng.choice(["sum"] * 5 + list(values.OPERATIONS))
        if op == "nest":
            value = self.value(values.NUMERIC | values.OTHERS)
        elif op.startswith("Python") and rng.random() < 0.6:
            value = rng.choice(["pair", "nested pairs"])
        else:
            kinds = values.NUMERIC | values.SUMMABLE if op == "sum" else values.NUMERIC
            rare = ["uneven layers", "flags", "Counter"] if op == "sum" and rng.random() < 0.15 else []
            value = {"fold": "ints", "union": "set"}.get(op) or (rng.choice(rare) if rare else self.value(kinds))
        may_mix = value in FLAT_ARRAYS and op != "fold"
        odd_value = rng.choice(["absent", "float", "int", *FLAT_ARRAYS]) if may_mix else "absent"
        return replace(flow, op=op, value=value, odd=self.odd(), odd_value=odd_value)

    def fitted(self, flow):
        """Return the nearest flow that keeps the rules of the manual, and is not too much work."""
        if flow.get == "update" and flow.group != self.sharers:
            flow = replace(flow, get="read")
        if flow.get == "update" and flow.delay:  # before any value that only some of the tasks get
            flow = replace(flow, get_at=0)
        if not flow.delay and flow.get_at <= flow.put_at:
            put_at = min(flow.put_at, STAGES - 2)
            flow = replace(flow, put_at=put_at, get_at=self.rng.randint(put_at + 1, STAGES - 1))
        if "own table" in (flow.value, flow.odd_value):  # the task goes on using and changing it
            flow = replace(flow, put="plain")
        is_square = flow.kind in ("all pairs", "allgather", "exchange", "reduce_scatter")
        count = len(flow.group) ** (2 if is_square else 1)
        burst = min(flow.burst, max(1, 100 // count))
        return replace(flow, burst=burst, size=min(flow.size, self.scope.most_items // (count * burst) + 1))
