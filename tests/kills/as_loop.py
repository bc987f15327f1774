"""Run programs with `tg.run`, one after the other in one loop. Their flows are among all tasks, and have no delay."""

from itertools import product

import numpy as np

import taskgraph as tg
from tests.kills import values
from tests.kills.as_graph import append
from tests.kills.program import CHANNELS, timeline
from tests.kills.state import State
from tests.kills.writes import Writes

BUFFERS = ("ints", "floats", "float32", "int8")
"""Channels of these values use the calls for buffers, and so do all-reduces that are not personal."""


def run(job, **options):
    """Run a `plans.Job`. Return its status and, in the main process, the digest of each program's results."""
    return 0, tg.run(loop, args=(job.programs, job.writes), tasks=job.programs[0].tasks, **job.options, **options)


def loop(comm, programs, styles):
    task, epochs = comm.rank, timeline(programs)
    states = [State(program, task) for program in programs]
    writes = Writes(styles, task)
    for step in comm.steps(len(epochs)):
        number, epoch = epochs[step]
        run_epoch(comm, programs[number], states[number], epoch)
        writes.write(step, comm.on_commit)
        if programs[number].has_calls:
            comm.on_commit(append, f"calls.{task}", f"{step} {task} {states[number].seen[0]}")
    writes.close()
    results = comm.gather([[*state.result(program), None] for program, state in zip(programs, states, strict=True)])
    return None if task else [values.digest(list(of_program)) for of_program in zip(*results, strict=True)]


def run_epoch(comm, program, state, epoch):
    task, flows, results = comm.rank, program.sent(epoch), {}
    for stage, step in enumerate(program.steps(task, epoch)):
        for flow in step.ins:
            arrived = receive(comm, flow, flows.index(flow)) if flow.kind in CHANNELS else [results.pop(flow)]
            for value in arrived:
                state.absorb(flow, value)
        for tag, flow in enumerate(flows):
            if flow.put_at == stage and flow.kind not in CHANNELS:
                results[flow] = collective(comm, flow, state.contribution(flow, task) if flow in step.outs else None)
            elif flow in step.outs:
                for number, target in product(range(flow.burst), flow.targets(task)):
                    value = state.value(flow, task, (target + number) * flow.is_personal)
                    (comm.Send if uses_buffers(flow) else comm.send)(value, target, tag=tag)
    state.advance(program, task, epoch)


def uses_buffers(flow):
    return flow.value in BUFFERS and not flow.odd and (flow.kind in CHANNELS or not flow.is_personal)


def receive(comm, flow, tag):
    for _, sender in product(range(flow.burst), flow.sources(comm.rank)):
        if uses_buffers(flow):
            comm.Recv(buffer := values.KINDS[flow.value](0, flow.size), sender, tag=tag)
            yield buffer
        else:
            yield comm.recv(source=sender, tag=tag)


def collective(comm, flow, value):
    match flow.kind:
        case "allreduce" if uses_buffers(flow):
            comm.Allreduce(value, total := np.empty_like(value))
            return total
        case "allreduce" | "allgather" | "scan":
            return getattr(comm, flow.kind)(value)
        case "reduce" | "gather" | "scatter":
            return getattr(comm, flow.kind)(value, root=flow.root)
        case "broadcast":
            return comm.bcast(value, root=flow.root)
        case "exchange":
            letters = comm.alltoall([[value[task]] if task in value else [] for task in flow.group])
            return {sender: letter[0] for sender, letter in enumerate(letters) if letter}
    raise ValueError(f"tg.run has no collective {flow.kind!r}")
