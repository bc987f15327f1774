"""Who waits for what a keeper holds."""

from __future__ import annotations

import dataclasses
import os
import secrets
import subprocess
import sys

import pytest

from taskgraph.core.engine.keeper.relaunch_wait import AGENT, RelaunchWait
from taskgraph.core.protocol.keeper_phases import HOLD_S
from taskgraph.core.system.processes import Process
from taskgraph.core.system.slurm import BatchState
from taskgraph.core.system.supervised import DIGITS, SupervisedAttempt
from taskgraph.errors import UsageError


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def test_as_long_as_the_supervisor_lives_a_launch_may_come():
    child = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    supervisor = Process.of(child.pid)
    holding = RelaunchWait(supervisor, batch_state=lambda environ: BatchState.OVER)
    assert holding.is_expected()
    child.communicate(b"\n")
    assert not holding.is_expected()


def test_on_another_machine_the_batch_system_is_asked_now_and_then():
    clock, asked, said = Clock(), [], [BatchState.RUNS]

    def batch_state(environ):
        asked.append(clock.now)
        return said[0]

    holding = RelaunchWait(None, batch_state=batch_state, clock=clock)
    for clock.now in (0.0, 1.0, 4.9, 5.0):
        assert holding.is_expected()
    assert asked == [0.0, 5.0]
    said[0] = BatchState.OVER
    clock.now = 10.0
    assert not holding.is_expected()
    clock.now = 20.0
    assert not holding.is_expected()
    assert asked == [0.0, 5.0, 10.0]


@pytest.mark.parametrize("said", [BatchState.RUNS, BatchState.DESERTED, BatchState.OVER])
def test_a_job_whose_first_host_is_lost_is_handed_back_to_the_batch_system_and_no_other(said):
    queued = []
    holding = RelaunchWait(
        None, batch_state=lambda environ: said, requeue=lambda environ: bool(queued.append(environ)) or True
    )
    assert holding.is_expected() == (said is BatchState.RUNS)
    holding.hand_back()
    assert len(queued) == (said is BatchState.DESERTED)


def test_a_batch_system_that_refuses_keeps_nobody_from_leaving():
    def refuse(environ):
        raise UsageError("no")

    holding = RelaunchWait(None, batch_state=lambda environ: BatchState.DESERTED, requeue=refuse)
    assert not holding.is_expected()
    holding.hand_back()


def test_without_a_batch_system_nobody_can_tell(monkeypatch):
    for name in ("SLURM_JOB_ID", "SLURM_RESTART_COUNT"):
        monkeypatch.delenv(name, raising=False)
    assert RelaunchWait(None).is_expected()


def test_in_a_pod_snapshots_are_held_as_long_as_its_agent_lives(monkeypatch):
    agent = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    monkeypatch.setenv(AGENT, " ".join(map(str, Process.of(agent.pid))))
    holding = RelaunchWait(None)
    assert (holding.is_expected(), holding.limit_s) == (True, float("inf"))
    agent.communicate(b"\n")
    assert not holding.is_expected()


@pytest.mark.parametrize(("number", "is_later"), [(1, False), (2, True)])
def test_the_code_before_the_loop_of_a_later_attempt_may_take_any_time(tmp_path, monkeypatch, number, is_later):
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    clock, own = Clock(), SupervisedAttempt(1, secrets.token_hex(DIGITS)[:DIGITS], tmp_path)
    holding = RelaunchWait(None, own, batch_state=lambda environ: BatchState.RUNS, clock=clock)
    environ = os.environ | {"TASKGRAPH_SUPERVISED": dataclasses.replace(own, number=number).encode()}
    command = [sys.executable, "-c", "print(flush=True); input()"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environ) as rank:
        rank.stdout.readline()
        for clock.now in (0.0, 1000.0):
            assert holding.is_expected()
        rank.communicate(b"\n")
    clock.now = 1100.0
    assert holding.is_expected()
    assert holding.limit_s == HOLD_S + 1000 * is_later
