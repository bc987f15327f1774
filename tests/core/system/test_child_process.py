"""A rank's child has the rank's settings, survives a stop, and leaves nothing behind."""

import os
import signal
import socket
import subprocess
import sys
import warnings
from contextlib import ExitStack

import pytest

from taskgraph.core.system import processes
from taskgraph.core.system.child_process import (
    STOP_SIGNALS,
    ChildProcess,
    child_environment,
    end_children,
    is_unharmed_by,
)
from taskgraph.core.system.launcher import detect, local_rank_in
from taskgraph.core.system.processes import Process

PRELUDE = """
import os, signal, subprocess, time, warnings
def say(*words): os.write({0}, " ".join(map(str, words)).encode())
"""

RANK = """
import os, subprocess, time
from taskgraph.core.system.child_process import ChildProcess, stop_signals_blocked
for child in [ChildProcess(shares_cpus=False) for _ in range(2)]:
    with stop_signals_blocked():
        if (pid := os.fork()) == 0:
            child.enter()
            os.write(1, b"%d\\n" % subprocess.Popen(["sleep", "30"]).pid)
            time.sleep(30)
            os._exit(0)
    child.started(pid)
time.sleep(30)
"""


@pytest.fixture
def spawn():
    """Return a function that starts a child, and waits for what it says."""

    def start(code, signals=()):
        ours, theirs = map(stack.enter_context, socket.socketpair())
        child = ChildProcess(shares_cpus=True)
        program = f"{PRELUDE.format(theirs.fileno())}{code}\ntime.sleep(30)"
        process = child.spawn(program, threads=1, pass_fds=[theirs.fileno()])
        stack.callback(process.wait, 10)
        stack.callback(end_children, [child])
        theirs.close()
        for number in signals:
            process.send_signal(number)
        ours.settimeout(30)
        return child, Process.of(process.pid), ours.recv(1000).decode()

    with ExitStack() as stack:
        yield start


def ends(process):
    watch = processes.Watch()
    watch.add(process)
    try:
        return any(watch.wait(0.05) for _ in range(200))
    finally:
        watch.close()


@pytest.mark.slow
def test_a_child_survives_stop_signals_from_its_start(spawn):
    code = "from taskgraph.core.system.child_process import has_received_sigterm; say(has_received_sigterm())"
    _, process, said = spawn(code, STOP_SIGNALS)
    assert said == "True"
    assert is_unharmed_by(process, signal.SIGTERM)


@pytest.mark.slow
@pytest.mark.parametrize("start", ["(solver := subprocess.Popen(['sleep', '30'])).pid", "os.fork() or time.sleep(30)"])
def test_its_subprocesses_survive_a_warning_but_can_be_terminated(spawn, start):
    code = f"pid = {start}\nos.kill(pid, signal.SIGUSR1)\nos.kill(pid, signal.SIGTERM)\nsay(os.waitpid(pid, 0)[1])"
    _, process, status = spawn(code)
    assert int(status) == signal.SIGTERM
    assert is_unharmed_by(process, signal.SIGUSR1)
    assert not is_unharmed_by(process, signal.SIGTERM)


def test_a_subprocess_dies_with_the_child(spawn):
    _, process, pid = spawn("solver = subprocess.Popen(['sleep', '30']); say(solver.pid)")
    solver = Process.of(int(pid))
    processes.kill(process)
    assert ends(solver)


@pytest.mark.slow
def test_an_orphan_that_has_left_the_group_is_found(spawn):
    child, process, pid = spawn("solver = subprocess.Popen(['sleep', '30'], start_new_session=True); say(solver.pid)")
    solver, sibling = Process.of(int(pid)), spawn("say(1)")[1]
    processes.kill(process)
    assert ends(process)
    end_children([child])
    assert ends(solver)
    assert processes.alive(sibling)


def test_subprocesses_die_with_the_rank():
    with subprocess.Popen([sys.executable, "-c", RANK], stdout=subprocess.PIPE) as rank:
        solvers = [Process.of(int(rank.stdout.readline())) for _ in range(2)]
        rank.kill()
    assert all(map(ends, solvers))


def test_a_child_keeps_its_exit_status_and_leaves_no_descriptor():
    before = len(os.listdir("/proc/self/fd"))
    child = ChildProcess(shares_cpus=True)
    assert child.spawn("sys.exit(3)", threads=1).wait(30) == 3
    end_children([child])
    assert len(os.listdir("/proc/self/fd")) <= before


def test_warning_filters_apply_also_to_categories_that_cannot_be_imported(spawn):
    warnings.simplefilter("ignore")
    warnings.filterwarnings("error", "diverged", type("Own", (Warning,), {"__module__": "__main__"}))
    code = """
class Own(Warning): pass
try:
    warnings.warn("diverged, in another category")
    warnings.warn("another text", Own)
    warnings.warn("Diverged", Own)
except Warning as error:
    say(error)
"""
    assert spawn(code)[2] == "Diverged"


def test_a_child_is_no_rank_but_has_its_device_and_the_users_settings():
    own = {"OMPI_MCA_btl": "self,tcp", "OMPI_ALLOW_RUN_AS_ROOT": "1", "SLURM_LOCALID": "0"}
    added = {"OMPI_COMM_WORLD_LOCAL_RANK": "3", "PMIX_RANK": "7", "OMPI_MCA_num_procs": "8"}
    environ = child_environment(own | added, own, threads=2)
    assert own.items() <= environ.items()
    assert not added.keys() & environ.keys()
    assert (detect(environ), local_rank_in(environ), environ["OMP_NUM_THREADS"]) == (None, 3, "2")
