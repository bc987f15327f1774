"""Run programs in plain NumPy, by the rules of the manual. This is where the right answers come from."""

import pickle
import random
from copy import deepcopy
from functools import partial
from itertools import accumulate, product

import numpy as np

from tests.kills import values
from tests.kills.program import CHANNELS, STAGES
from tests.kills.state import State, first_replica, updated
from tests.kills.values import ABSENT

UFUNCS = {"sum": np.add, "max": np.maximum, "min": np.minimum}
COPIES = {"graph": deepcopy, "run": lambda value: deepcopy(pickle.loads(pickle.dumps(value, 5)))}
"""What arrives of a value: a writable copy. In `tg.run`, as in mpi4py, a slice of a Fortran array gets C order."""


def run(programs, seed=0, kind="graph"):
    """Return the digest of each program's results, and the calls of ``on_commit``, for a job that runs them in turn."""
    digests, calls, start = [], [], 0
    for program in programs:
        digests.append(values.digest(results_of(program, seed, start, calls, COPIES[kind])))
        start += program.epochs
    return digests, calls


def results_of(program, seed, start, calls, copy):
    """Return the results of the tasks of a program that begins in the epoch `start`. Append its calls to `calls`."""
    tasks = range(program.tasks)
    states = [State(program, task) for task in tasks]
    replicas = {task: first_replica(program) for task in program.sharers}
    generators = [(np.random.RandomState(), random.Random()) for _ in tasks]  # as if each task were a process
    mail = {}  # (epoch, flow, receiver) -> values
    for epoch in range(program.epochs):
        steps = [program.steps(task, epoch) for task in tasks]
        rngs = [np.random.default_rng(np.random.SeedSequence(seed, spawn_key=(task, start + epoch))) for task in tasks]
        for stage in range(STAGES):
            for task, state in enumerate(states):
                updates, ins, _ = steps[task][stage]
                for flow in updates:
                    replicas[task] = updated(replicas[task], *mail.pop((epoch, flow, task)))
                for flow in ins:
                    for value in mail.pop((epoch, flow, task)):
                        state.absorb(flow, value)
                if ins and task in replicas:
                    state.mix(values.digest(replicas[task]))
                if ins and program.styles[stage] == "random":
                    state.mix(rngs[task].integers(values.PRIME), rngs[task].integers(7))
            for flow in program.sent(epoch):
                if flow.put_at == stage:
                    for task, arrived in deliveries(flow, states).items():
                        mail[epoch + flow.delay, flow, task] = [copy(value) for value in arrived]
        for task, state in enumerate(states):
            if task not in program.idlers:
                state.advance(program, task, epoch, generators[task])
                calls += [f"{start + epoch} {task} {state.seen[0]}"] * program.has_calls
    return [[*state.result(program), replicas.get(task)] for task, state in enumerate(states)]


def deliveries(flow, states):
    """Return the values that each receiver of a flow gets."""
    if flow.kind in CHANNELS:
        return {
            task: [
                states[sender].value(flow, sender, (task + number) * flow.is_personal)
                for number, sender in product(range(flow.burst), flow.sources(task))
            ]
            for task in flow.receivers
        }
    given = [states[task].contribution(flow, task) for task in flow.senders]
    return {task: [result] for task, result in zip(flow.receivers, collective(flow, given), strict=True)}


def collective(flow, given):
    """Return the result for each receiver of a collective, from what each sender has put."""
    count = len(flow.receivers)
    match flow.kind:
        case "allreduce" | "reduce":
            return [reduced(flow.op, given)] * count
        case "reduce_scatter":
            return [reduced(flow.op, [one if one is ABSENT else one[at] for one in given]) for at in range(count)]
        case "scan":
            return accumulate(given)
        case "allgather" | "gather":
            return [given] * count
        case "broadcast":
            return given * count
        case "scatter":
            return given[0]
        case "exchange":
            letters = dict(zip(flow.senders, given, strict=True))
            return [{sender: sent[task] for sender, sent in letters.items() if task in sent} for task in flow.receivers]
    raise ValueError(f"unknown collective {flow.kind!r}")


def reduced(op, given):
    """Combine values along the tree ``(0 + 1) + (2 + 3)``, and so on."""
    function = values.OPERATIONS[op]
    if function in (*UFUNCS, max, min):
        function = partial(elementwise, function)

    def join(left, right=ABSENT):
        return right if left is ABSENT else left if right is ABSENT else function(left, right)

    given = [deepcopy(value) for value in given]
    while len(given) > 1:
        given = [join(*given[at : at + 2]) for at in range(0, len(given), 2)]
    return given[0]


def elementwise(op, left, right):
    """Combine two values by a built-in operation."""
    ufunc = UFUNCS[getattr(op, "__name__", op)]
    if isinstance(left, dict):
        result = left.copy() if hasattr(left, "__missing__") else type(left)(left)
        for key, item in right.items():
            result[key] = elementwise(op, left[key], item) if key in left else item
        return result
    if isinstance(left, tuple) and callable(op) and all(map(np.isscalar, left + right)):
        return op(left, right)
    if isinstance(left, list | tuple):
        items = [elementwise(op, *pair) for pair in zip(left, right, strict=True)]
        return type(left)(*items) if hasattr(left, "_fields") else type(left)(items)
    if isinstance(left, np.ndarray) and isinstance(right, np.ndarray):
        return np.asarray(ufunc(left, right), left.dtype if left.dtype == right.dtype else None)
    if ufunc is np.add:
        return left + right
    if hasattr(left, ufunc.__name__):  # a sparse matrix or a tensor
        return getattr(left, ufunc.__name__)(right)
    if type(left) in (int, float) and type(right) in (int, float):
        return max(left, right) if ufunc is np.maximum else min(left, right)
    return ufunc(left, right)
