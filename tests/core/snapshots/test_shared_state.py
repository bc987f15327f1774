"""Graphs with ``protect(..., shared=True)`` on several hosts, whose ranks are threads with real slots."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor, wait
from typing import NamedTuple

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.core.engine.host_snapshots import HostSnapshots
from taskgraph.core.engine.worker.control import Control
from taskgraph.core.engine.worker.worker import Worker
from taskgraph.core.protocol.decision import initial_decision
from taskgraph.core.protocol.placement import assign
from taskgraph.core.snapshots.commit_record import CommitRecords
from taskgraph.core.snapshots.shared_parts import contents_of
from taskgraph.core.snapshots.slots import SlotDir
from taskgraph.testing.loopback import Loopback, LoopbackTransport

MODEL = 2 << 20
EPOCHS, TASKS, HOSTS = 12, 8, ("a", "a", "b", "b")


class Wire(LoopbackTransport):
    """Carries copies too, and counts their bytes."""

    copying_ns = sent = 0

    def send_copy(self, peer, frames):
        self.sent += sum(map(len, frames))
        self._network.inboxes[peer].put((self._rank, list(map(bytes, frames))))

    def _deliver(self, message):
        if message is not None and len(message) == 2:
            self._handlers.on_copy(*message)
        else:
            super()._deliver(message)


class Outcome(NamedTuple):
    models_sent: float
    """By each host for each snapshot."""
    models_stored: float
    """On the host that has most."""
    hosts: list[SlotDir]


def run(path, task, **options):
    job = tg.Job("shared", num_tasks=TASKS, epochs=EPOCHS, backups=1, protect_every=1, **options)
    job.set_task_builder(lambda task_id: task())
    program, network, wires = job._program(), Loopback(len(HOSTS)), []
    program.runs_in_threads()
    decision = initial_decision(dict(enumerate(HOSTS)), assign(TASKS, HOSTS, 1, program.config.placement))
    hosts = {host: SlotDir.create(path / host) for host in set(HOSTS)}
    for host in hosts:
        CommitRecords.create(path / f"commits-{host}", 2)
        hosts[host].begin_generation(0, ((0, 0),))  # threads of one process would write its file under one name

    def run_rank(rank):
        def connect(runner, codec, handlers):
            wires.append(wire := Wire(network, rank, runner, codec, handlers))
            return wire

        host = HOSTS[rank]
        snapshots = HostSnapshots(SlotDir.open(path / host), CommitRecords.open(path / f"commits-{host}"), rank % 2)
        worker = Worker(program, rank, host, decision, connect, snapshots, Control())
        try:
            return worker.run()
        finally:
            worker.close()

    with ThreadPoolExecutor(len(HOSTS)) as pool:
        ranks = [pool.submit(run_rank, rank) for rank in range(len(HOSTS))]
        done, _ = wait(ranks, 60, "FIRST_EXCEPTION")
        network.abort()
    assert [rank.result() for rank in done] == [0] * len(HOSTS)
    stored = [sum(512 * file.stat().st_blocks for file in (path / host).glob("slots-*")) for host in hosts]
    sent = sum(wire.sent for wire in wires) / len(hosts) / (EPOCHS + 1)
    return Outcome(sent / MODEL, max(stored) / MODEL, list(hosts.values()))


def assert_each_host_has_each_task(outcome, *expected):
    """Assert that the last snapshot of each task contains the bytes that some functions of its id return."""
    for task in range(TASKS):
        for host in outcome.hosts:
            whole = b"".join(contents_of(host, host.find(task, EPOCHS)).parts)
            assert all(function(task).tobytes() in whole for function in expected)


def model(task=0, epochs=EPOCHS):
    return np.arange(MODEL // 8, dtype=float) + epochs


def buffer(task, epochs=EPOCHS):
    return np.full(1024, 100.0 * task + epochs)


class Arrays(tg.Task):
    def init(self, framework):
        self.model = framework.protect("model", model(epochs=0), shared=True)
        self.buffer = framework.protect("buffer", buffer(framework.task_id, 0))

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.model += 1
        self.buffer += 1


class Differing(Arrays):
    def init(self, framework):
        self.buffer = framework.protect("buffer", buffer(framework.task_id, 0), shared=True)
        self.model = framework.protect("model", model(epochs=0), shared=True)


class Objects(Arrays):
    def init(self, framework):
        state = {"model": model(epochs=0), "buffer": buffer(framework.task_id, 0), "id": framework.task_id}
        self.state = framework.protect("state", state, shared=True)

    def step(self, ins, outs):
        self.state["model"] += 1
        self.state["buffer"] += 1


class SomeObjects(Arrays):
    def init(self, framework):
        self.own = framework.protect("own", {"buffer": buffer(framework.task_id, 0)})
        self.state = framework.protect("state", {"model": model(epochs=0)}, shared=True)

    def step(self, ins, outs):
        self.state["model"] += 1
        self.own["buffer"] += 1


class Functions(Arrays):
    def init(self, framework):
        self.model = model(epochs=0)
        framework.protect("model", save=self.model.tobytes, load=self.load, shared=True)
        self.buffer = framework.protect("buffer", buffer(framework.task_id, 0))

    def load(self, data):
        self.model[:] = np.frombuffer(data)


@pytest.mark.slow
@pytest.mark.parametrize("task", [Arrays, Differing, Objects, SomeObjects, Functions])
def test_a_model_is_stored_once_on_each_host_and_only_what_differs_is_sent(tmp_path, task):
    outcome = run(tmp_path, task)
    assert outcome.models_stored < (7 if task is Functions else 4)  # its attribute is saved besides its bytes
    assert outcome.models_sent < 0.1
    assert_each_host_has_each_task(outcome, model, buffer)


def test_a_host_without_tasks_gets_the_model_and_stores_it_once(tmp_path):
    outcome = run(tmp_path, Arrays, placement="dedicated")
    assert outcome.models_stored < 5
    assert_each_host_has_each_task(outcome, model, buffer)


@pytest.mark.slow
def test_a_model_that_is_not_the_same_in_any_two_tasks_is_no_error(tmp_path):
    class Diverging(Arrays):
        def init(self, framework):
            super().init(framework)
            self.model *= 1 + framework.task_id

    assert_each_host_has_each_task(run(tmp_path, Diverging), lambda task: model(epochs=0) * (1 + task) + EPOCHS)


def test_shared_is_true_or_false():
    class Wrong(tg.Task):
        def init(self, framework):
            framework.protect("w", 0.0, shared="all")

        def set_epoch(self, ctx, epoch):
            pass

    job = tg.Job("wrong", num_tasks=1, epochs=1)
    job.set_task_builder(lambda task_id: Wrong())
    with pytest.raises(tg.UsageError, match="shared='all': pass True or False"):
        tg.testing.run(job)
