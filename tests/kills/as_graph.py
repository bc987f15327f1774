"""Run programs as a graph, one after the other in the epochs of one job. Only public names of taskgraph are used."""

import os
import pickle
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice, product

import numpy as np

import taskgraph as tg
from tests.kills import model, values
from tests.kills.program import CHANNELS, FROM_ROOT, REDUCTIONS, STAGES, TO_ROOT, timeline
from tests.kills.state import State, first_replica, updated
from tests.kills.writes import Writes

SLOW_S = 0.003


def run(job, **options):
    """Run a `plans.Job`. Return its status and, in the main process, the digest of each program's results."""
    epochs = len(timeline(job.programs))
    if job.shutdowns:
        epochs = epochs + 5 if job.seed % 2 else None
    if job.places:
        options["place"] = lambda task, ranks: job.places[task] % ranks
    graph = tg.Job(num_tasks=job.programs[0].tasks, epochs=epochs, seed=job.seed, **job.options, **options)
    graph.add_topology(tg.topology.Ring())
    if job.seed % 4 == 0:  # with a linkage that varies, a context remembers less
        graph.add_linkage("partner", lambda task, tasks, epoch: [(task + epoch) % tasks])
    graph.set_task_builder(lambda task: (CommittingNode if job.counts_commits else Node)(job))
    status = graph.start()
    if not graph.is_main:
        return status, None
    return status, [values.digest(list(results)) for results in zip(*graph.results, strict=True)]


def main(job):
    """Run a job as an ordinary script does, and exit with a status of 0 if its results are those of plain NumPy."""
    status, digests = run(job, name="drawn")
    if digests is not None:
        print("results", *digests)
        if digests != model.run(job.programs, job.seed)[0]:
            sys.exit("these are not the results of plain NumPy")
    sys.exit(status)


class Node(tg.Task):
    def __init__(self, job):
        # Without this, each task would spend longer on watching these constants than the job on its work.
        self.job, self.timeline = tg.scratch(job), tg.scratch(timeline(job.programs))

    def init(self, framework):
        self.states = []
        if self.job.writes:
            self.writes = Writes(self.job.writes, framework.task_id)
        for number, program in enumerate(self.job.programs):
            self.states.append(protected(State(program, framework.task_id), program, f"state{number}", framework))
            if framework.task_id in program.sharers:
                name, among = f"replica{number}", None if len(program.sharers) == program.tasks else program.sharers
                setattr(self, name, framework.replicated(name, partial(first_replica, program), among=among))

    def set_epoch(self, ctx, job_epoch):
        last = len(self.timeline) - 1
        number, epoch = self.timeline[min(job_epoch, last)]
        program, epoch = self.job.programs[number], epoch + max(job_epoch - last, 0)
        spelling = Spelling(ctx, program.spelling, has_partner=self.job.seed % 4 == 0)
        for stage, step in enumerate(program.steps(ctx.task_id, epoch, number == len(self.job.programs) - 1)):
            for flow in step.updates:
                function = new_replica if program.is_immutable else update_in_place
                ctx.update(function, f"replica{number}", spelling.collective(flow), copy=program.spelling % 2 == 0)

            # In a job's first epochs a delayed channel has None, and may be left out.
            early = [flow for flow in program.sent(epoch) if flow.delay > job_epoch and flow.get_at == stage]
            early = [flow for flow in early if ctx.task_id in flow.receivers and program.spelling % 3 == 0]
            ins = [end for flow in step.ins + early for end in spelling.ins(flow)]
            outs = [end for flow in step.outs for end in spelling.outs(flow)]
            ends_epoch = stage == STAGES - 1 and ctx.task_id not in program.idlers
            if ins or outs or ends_epoch or program.styles[stage] in ("slow", "COMM_SELF"):
                spelling.compose(Processor(self, number, epoch, stage, step), ins, outs)
        if job_epoch == last and ctx.task_id in self.job.shutdowns:
            ctx.compose(lambda ins, outs: ctx.shutdown(self.job.shutdowns[ctx.task_id]))

    def exit(self):
        if self.job.writes:
            self.writes.close()
        return [
            [*state.result(program), getattr(self, f"replica{number}", None)]
            for number, (program, state) in enumerate(zip(self.job.programs, self.states, strict=True))
        ]


class CommittingNode(Node):
    def committed(self, epoch):
        if self.ctx.task_id == 0:
            append("commits", str(epoch))


def protected(state, program, name, framework):
    if program.protection == "nothing":
        return state
    if program.protection == "object":
        return framework.protect(name, state)
    if program.protection == "bytes":
        framework.protect(
            name, save=lambda: pickle.dumps(vars(state)), load=lambda data: vars(state).update(pickle.loads(data))
        )
        return state
    state.seen = framework.protect(f"{name}.seen", state.seen)
    state.table = framework.protect(f"{name}.table", state.table)
    state.common = framework.protect(f"{name}.common", state.common, shared=program.protection == "shared")
    if any(flow.get == "keep" for flow in program.flows):
        state.kept = framework.protect(f"{name}.kept", state.kept, copy=False)
    return state


class Spelling:
    """Calls the context in one of the ways that mean the same."""

    def __init__(self, ctx, number, has_partner):
        self.ctx, self.number, self.has_partner = ctx, number, has_partner

    def choose(self, salt, *ways):
        return ways[self.number // salt % len(ways)]

    def tasks(self, tasks):
        if list(tasks) == list(range(tasks[0], tasks[-1] + 1)) and self.choose(7, False, True):
            return range(tasks[0], tasks[-1] + 1)
        return self.choose(11, list, tuple, np.array)(tasks)

    def channels(self, call, tasks, flow):
        for linkage in self.choose(13, (), ("left", "right"), ("partner",) * self.has_partner, ()):
            if list(neighbors := self.ctx.neighbors(linkage)) == list(tasks):
                return [end for tag in flow.tags for end in call(neighbors, tag, delay=flow.delay)]
        if self.choose(17, False, True):
            return [call(task, tag, delay=flow.delay) for tag, task in product(flow.tags, tasks)]
        return [end for tag in flow.tags for end in call(self.tasks(tasks), tag, delay=flow.delay)]

    def collective(self, flow):
        is_all = len(flow.group) == self.ctx.num_tasks and self.choose(19, True, True, False)
        arguments = {"among": None if is_all else self.tasks(flow.group), "delay": flow.delay}
        if flow.kind in REDUCTIONS:
            arguments["op"] = values.OPERATIONS[flow.op]
        if flow.kind in FROM_ROOT + TO_ROOT:
            arguments["root"] = flow.root
        return getattr(self.ctx, flow.kind)(flow.tag, **arguments)

    def ins(self, flow):
        if flow.kind in CHANNELS:
            return self.channels(self.ctx.inbound, flow.sources(self.ctx.task_id), flow)
        return [self.collective(flow)]

    def outs(self, flow):
        if flow.kind in CHANNELS:
            return self.channels(self.ctx.outbound, flow.targets(self.ctx.task_id), flow)
        return [self.collective(flow)]

    def compose(self, processor, ins, outs):
        compute = self.choose(23, processor.compute, lambda ins, outs: processor.compute(ins, outs), processor)
        several = self.choose(29, list, tuple, lambda ends: ends[0] if len(ends) == 1 else ends)
        self.ctx.compose(compute, several(ins), several(outs))


class Processor:
    """One `Step` of a task."""

    def __init__(self, node, number, epoch, stage, step):
        self.node, self.number, self.epoch, self.stage, self.step = node, number, epoch, stage, step
        self.program, self.state, self.task = node.job.programs[number], node.states[number], node.ctx.task_id

    def compute(self, ins, outs):
        ctx, style = self.node.ctx, self.program.styles[self.stage]
        self.get_all(ins)
        if self.step.ins and self.task in self.program.sharers:
            self.state.mix(values.digest(getattr(self.node, f"replica{self.number}")))
        if self.step.ins and style == "random":
            self.state.mix(ctx.rng.integers(values.PRIME), ctx.rng.integers(7))
        self.put_all(outs)
        if style == "slow":
            time.sleep(SLOW_S)
        elif style == "COMM_SELF":
            call_library(self.task)
        if (self.task, ctx.epoch) in self.node.job.errors:
            fail_once(f"error-{self.task}-{ctx.epoch}")
        if self.stage == STAGES - 1 and self.task not in self.program.idlers:
            self.state.advance(self.program, self.task, self.epoch)
            if self.node.job.writes:
                self.node.writes.write(ctx.epoch, ctx.on_commit)
            if self.program.has_calls:
                ctx.on_commit(append, f"calls.{self.task}", f"{ctx.epoch} {self.task} {self.state.seen[0]}")
                ctx.log(seen=self.state.seen[0])

    def each(self, function, *arguments):
        if self.program.styles[self.stage] != "threads":
            return list(map(function, *arguments))
        with ThreadPoolExecutor(3) as pool:
            return list(pool.map(function, *arguments))

    def get_all(self, ins):
        counts = [flow.burst * len(flow.sources(self.task)) if flow.kind in CHANNELS else 1 for flow in self.step.ins]
        flows = [flow for flow, count in zip(self.step.ins, counts, strict=True) for _ in range(count)]
        for flow, value in zip(flows, self.each(get, flows, ins), strict=True):
            self.state.absorb(flow, value)
        assert all(end.get() is None for end in ins[len(flows) :])

    def put_all(self, outs):
        ends, puts, shared = iter(outs), [], []
        for flow in self.step.outs:
            if flow.kind not in CHANNELS:
                puts.append(partial(put, flow, next(ends), partial(self.state.contribution, flow, self.task)))
                continue
            numbers = [sum(pair) for pair in product(range(flow.burst), flow.targets(self.task))]
            if flow.is_personal:
                makers = [partial(self.state.value, flow, self.task, number) for number in numbers]
                puts += map(partial(partial, put, flow), islice(ends, len(numbers)), makers)
            else:
                value = self.state.value(flow, self.task)
                puts += [partial(end.put, value, copy=flow.put != "lend") for end in islice(ends, len(numbers))]
                shared += [value] * (flow.put == "overwrite")
        self.each(lambda call: call(), puts)
        values.overwrite(shared, must_own=False)


def get(flow, end):
    if flow.get == "twice":
        end.get(copy=False)
    value = end.get(copy=flow.get != "share")
    assert end.get(copy=flow.get != "share") is value
    return plain(value)


def plain(value):
    return values.ABSENT if value is tg.ABSENT else value


def new_replica(replica, value):
    return updated(replica, plain(value))


def update_in_place(replica, value):
    replica[:] = new_replica(replica, value)


def put(flow, end, make):
    if flow.put == "temporary" and not flow.odd:
        end.put(make())
        return
    value = make()
    end.put(tg.ABSENT if value is values.ABSENT else value, copy=flow.put != "lend")
    if flow.put == "overwrite":
        values.overwrite(value, must_own=False)


def call_library(task):
    """Do what a sequential library does that is built with MPI."""
    from mpi4py import MPI

    sent, received = np.full(64, task), np.empty(64, int)
    for _ in range(100):
        MPI.COMM_SELF.Sendrecv(sent, 0, recvbuf=received, source=0)
    assert (received == task).all()


def fail_once(name):
    try:
        os.mkdir(name)
    except FileExistsError:
        return
    raise OSError(f"{name}: a transient error")


def append(name, line):
    with open(name, "a") as file:
        file.write(f"{line}\n")
