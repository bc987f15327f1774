"""With ``ucx_recovery``, jobs recover in place over UCX. ``make verbs-test`` runs the same code over RDMA."""

import os
import signal
import textwrap
from dataclasses import replace

import pytest

from tests.helpers import over_ucx
from tests.helpers.over_ucx import BLOCKED_QUEUE, RING, SHARED_MEMORY, TCP, WITH_BACKUPS, results
from tests.programs.large_ring import expected

pytestmark = [over_ucx.needs_own_network, pytest.mark.slow]

TWO_RANKS, THREE_RANKS = (replace(SHARED_MEMORY, ranks=ranks) for ranks in (2, 3))
"""Each rank costs a second. Two are enough for a job in which none dies."""


def program(*, before="", in_epoch_3="pass", after="", options=""):
    """Return a graph with some lines of the test. Its main rank prints ``sum 40``."""
    return f"""
import os, signal, sys, time
import taskgraph as tg
import numpy as np
rank = int(os.environ["OMPI_COMM_WORLD_RANK"])
is_victim = rank == 2 and os.environ.get("TASKGRAPH_SUPERVISED", "").startswith("0")  # in the first launch
{textwrap.dedent(before)}

class Counter(tg.Task):
    def init(self, framework):
        self.total = framework.protect("total", np.zeros(1, int))

    def set_epoch(self, ctx, epoch):
        ones = ctx.allreduce("ones")
        ctx.compose(lambda ins, outs: self.give(outs[0], epoch), outs=ones)
        ctx.compose(lambda ins, outs: np.add(self.total, ins[0].get(), out=self.total), ins=ones)

    def give(self, out, epoch):
        if epoch == 3:
            {in_epoch_3}
        out.put(1)

    def exit(self):
        return int(self.total[0])

job = tg.Job("count", num_tasks=4, epochs=10, strict=False, {options})  # some epochs call MPI
job.set_task_builder(lambda task_id: Counter())
status = job.start()
if job.is_main and not status:
    print("sum", job.results[0], flush=True)
{textwrap.dedent(after)}
sys.exit(status)
"""


def test_a_healthy_job_prints_nothing_but_its_result():
    done = TWO_RANKS.run(program())
    assert (done.status, done.stdout, done.stderr) == (0, "sum 40\n", ""), done


@pytest.mark.soak_except(0, 1, 2)
@pytest.mark.parametrize(
    ("network", "launcher", "kind", "fault"),
    [
        (SHARED_MEMORY, "mpirun", "graph", "kill rank=0 epoch=4 phase=send.middle"),
        (TCP, "taskgraph run", "run", "kill rank=2 step=0+ phase=replicate.sent"),
        (TCP, "mpirun", "graph", "kill rank=0 epoch=0+ phase=commit.ending"),
        (TCP, "mpirun", "graph", "kill rank=1 epoch=4 phase=send.pending"),
        (TCP, "taskgraph run", "graph", "kill rank=0 epoch=4 phase=replicate.middle"),
        (TCP, "mpirun", "graph", "stop rank=1 epoch=4 phase=replicate.sent"),
        (SHARED_MEMORY, "taskgraph run", "graph", "kill rank=3 epoch=0+ phase=commit.ending"),
        (SHARED_MEMORY, "mpirun", "graph", "kill rank=0 epoch=0+ phase=commit.exiting"),
        (SHARED_MEMORY, "mpirun", "run", "kill rank=0 step=4"),
        (SHARED_MEMORY, "mpirun", "graph", "kill-host host=1 epoch=4"),
    ],
    ids=lambda value: getattr(value, "name", value),
)
def test_each_of_two_jobs_survives_a_death_in_place(network, launcher, kind, fault):
    arguments, env = ["--kind", kind, "--jobs", 2], {"TASKGRAPH_FAULTS": fault, "TASKGRAPH_PROTECT_EVERY": "1"}
    done = network.run(RING, *arguments, launcher=launcher, env=WITH_BACKUPS | env)
    assert done.status == 0 and results(done) == expected(arguments), done
    assert "fault injected" in done.stderr and "launching" not in done.stderr, done


KILL = {"TASKGRAPH_FAULTS": "kill rank=2 epoch=3"}
WORLD = "from mpi4py import MPI; world = MPI.COMM_WORLD"
ENDS = "the launch ends, because an MPI call of the program on rank"


def test_the_programs_own_calls_work_among_survivors_and_end_the_launch_if_they_need_the_dead():
    after = """
        living = world.Create_group(world.Get_group().Excl([2]))
        total = np.full(100_000, rank)
        living.Allreduce(MPI.IN_PLACE, total)
        if rank == 0:
            print("ranks", living.allgather(rank), set(total.tolist()), world.recv(source=3), flush=True)
        else:
            living.allgather(rank)
        if rank == 3:
            world.send("hello", 0)
        living.Barrier()
        world.Allreduce(MPI.IN_PLACE, total)
        print("it has returned", flush=True)
    """
    done = SHARED_MEMORY.run(program(before=WORLD, after=after), env=KILL)
    assert done.status and "sum 40\nranks [0, 1, 3] {4} hello\n" in done.stdout and "returned" not in done.stdout, done
    assert ENDS in done.stderr and "needs rank 2, which has died" in done.stderr, done


@pytest.mark.soak
@pytest.mark.parametrize(
    "lines",
    [
        {"after": "world.recv(source=2)"},
        {"after": "world.Irecv(bytearray(1)).Wait()"},
        {"after": "request = world.Recv_init(bytearray(1), 2); request.Start(); request.Wait()"},
        {"after": "world.Ibarrier().Wait()"},
        {"before": f"{WORLD}; request = world.Irecv(bytearray(1), 2)", "after": "request.Wait()"},
        {"in_epoch_3": "rank == 2 or world.Recv(bytearray(1), 2)"},
    ],
    ids=str,
)
def test_no_call_of_the_program_waits_for_a_dead_rank(lines):
    done = TCP.run(program(**{"before": WORLD} | lines), env=KILL)
    assert done.status and ENDS in done.stderr, done


def test_a_receive_of_a_message_whose_sender_has_died_halfway_ends_the_launch():
    # Without a handshake, the message travels in more fragments than the receiver's queue holds.
    dies = "rank == 2 and (world.isend(bytes(200_000), 0), os.kill(os.getpid(), signal.SIGKILL))"
    source = program(
        before=WORLD, in_epoch_3=f"rank == 0 and time.sleep(1); {dies}", after="rank or world.recv(source=2)"
    )
    done = THREE_RANKS.run(source, env={"UCX_RNDV_THRESH": "inf", "UCX_MM_FIFO_SIZE": "16"})
    assert done.status and "sum 40" in done.stdout and "needs rank 2, which has died" in done.stderr, done


def test_a_whole_message_is_received_after_its_sender_has_died():
    dies = "rank == 2 and (world.send('bye', 0), os.kill(os.getpid(), signal.SIGKILL))"
    done = THREE_RANKS.run(program(before=WORLD, in_epoch_3=dies, after="rank or print(world.recv(source=2))"))
    assert (done.status, done.stdout) == (0, "sum 40\nbye\n"), done


@pytest.mark.soak
def test_the_supervisor_repeats_a_program_that_needs_all_its_ranks_after_the_job():
    after = "print('all', [world.recv(source=one) for one in (1, 2, 3)]) if rank == 0 else world.send(rank, 0)"
    source = program(before=WORLD, in_epoch_3="is_victim and os.kill(os.getpid(), signal.SIGKILL)", after=after)
    done = TCP.run(source, launcher="taskgraph run")
    assert done.status == 0 and "all [1, 2, 3]" in done.stdout and ENDS in done.stderr, done


# What a sender leaves behind if it dies after it has claimed a place in the queue of another rank. The queue begins
# with the number of claimed places, and has the pid of its owner at byte 136.
DIE_WHILE_WRITING = """
    import ctypes
    def die_while_writing():
        for line in open("/proc/self/maps"):
            start = int(line.partition("-")[0], 16)
            if "SYSV" in line and os.path.exists(f"/proc/{ctypes.c_int.from_address(start + 136).value}/task"):
                ctypes.c_uint64.from_address(start).value += 1
        os.kill(os.getpid(), signal.SIGKILL)
"""


def test_a_death_that_blocks_a_queue_in_shared_memory_costs_a_relaunch():
    source = program(before=DIE_WHILE_WRITING, in_epoch_3="is_victim and die_while_writing()")
    done = THREE_RANKS.run(source, launcher="taskgraph run")
    assert done.status == 0 and done.stdout == "sum 40\n" and BLOCKED_QUEUE in done.stderr, done


CUT_CONNECTIONS = """
    import psutil, socket
    def cut_connections():
        for one in psutil.Process().net_connections("tcp4"):
            if any(20000 <= end.port <= 20100 for end in (one.laddr, one.raddr) if end):
                socket.socket(fileno=os.dup(one.fd)).shutdown(socket.SHUT_RDWR)
"""


@pytest.mark.soak
def test_a_broken_connection_is_not_taken_for_a_death():
    source = program(before=CUT_CONNECTIONS, in_epoch_3="is_victim and cut_connections()")
    done = TCP.run(source, launcher="taskgraph run", env={"UCX_TCP_PORT_RANGE": "20000-20100"})
    assert done.status == 0 and "sum 40\n" in done.stdout, done
    assert "which is alive" in done.stderr and "takes over" not in done.stderr, done


@pytest.mark.soak_except(0, 4, 5, 6)
@pytest.mark.parametrize(
    ("variable", "options", "env", "warning"),
    [
        ("0", "", {}, "set TASKGRAPH_UCX_RECOVERY=1 once 'taskgraph doctor' recommends it"),
        ("1", "ucx_recovery=False", {}, "ULFM does not work with pml ucx"),
        ("1", "ucx_recovery=len(sys.argv) > 1", {}, "ULFM does not work with pml ucx"),
        ("1", "", {"UCX_MM_ERROR_HANDLING": "n"}, "some of its connections through UCX cannot tolerate a dead peer"),
        ("1", "", {"UCX_RCACHE_ENABLE": "n"}, "needs UCX's registration cache"),
        ("1", "", {"UCX_MEM_EVENTS": "no"}, "needs UCX's registration cache"),
        ("1", "", {"OMPI_MCA_coll_ucc_enable": "1"}, "does not work with coll_ucc_enable 1"),
    ],
)
def test_without_the_option_or_a_way_a_job_runs_and_says_how_to_survive(variable, options, env, warning):
    done = TWO_RANKS.run(program(options=options), env=env | {"TASKGRAPH_UCX_RECOVERY": variable})
    assert done.status == 0 and "sum 40\n" in done.stdout, done
    assert warning in done.stderr and "start it with: taskgraph run -n 2" in done.stderr, done


def test_where_a_file_turns_the_registration_cache_off_the_supervisor_relaunches_as_without_the_option(tmp_path):
    (tmp_path / "ucx.conf").write_text("UCX_RCACHE_ENABLE=n\n")
    source = program(in_epoch_3="is_victim and os.kill(os.getpid(), signal.SIGKILL); time.sleep(2)")
    done = THREE_RANKS.run(source, launcher="taskgraph run", cwd=tmp_path)
    assert (done.status, done.stdout) == (0, "sum 40\n") and "UCX_RCACHE_ENABLE" in done.stderr, done
    assert "launching it again" in done.stderr, done


def test_under_another_version_of_open_mpi_the_option_is_refused_for_that_reason():
    done = TWO_RANKS.run("import os; os.environ['OMPI_VERSION'] = '6.0.0'" + program())
    assert (done.status, done.stdout) == (0, "sum 40\n") and "ucx_recovery needs Open MPI 5" in done.stderr, done
    assert "TASKGRAPH_UCX_RECOVERY=1" not in done.stderr, done


@pytest.mark.soak
def test_an_option_that_the_source_does_not_show_is_reported():
    done = SHARED_MEMORY.run(program(options="**{'ucx_' + 'recovery': True}"), env={"TASKGRAPH_UCX_RECOVERY": "0"})
    assert done.status == 0 and "does not show ucx_recovery=" in done.stderr, done


@pytest.mark.soak
def test_ranks_that_lack_the_variable_can_still_talk_to_the_others_and_are_named():
    forgets = "import os\nif os.environ['OMPI_COMM_WORLD_RANK'] >= '2': del os.environ['TASKGRAPH_UCX_RECOVERY']"
    done = TCP.run(forgets + program(before=f"{WORLD}; print('ranks', world.allreduce(1), flush=True)"))
    assert done.stdout.count("ranks 4") == 4 and "ucx_recovery=1 on rank 0, but ucx_recovery=0" in done.stderr, done


@pytest.mark.soak
def test_a_job_that_has_lost_a_rank_stops_in_order_and_resumes(tmp_path):
    arguments, env = ["--size", 1000, "--epochs", 200, "--sleep", 0.01], {"TASKGRAPH_CHECKPOINT": str(tmp_path)}
    with TCP.start(RING, *arguments, launcher="taskgraph run", env=env | KILL) as job:
        job.wait_for_line("^mark 10", TCP.limit_s)
        os.kill(job.pid, signal.SIGUSR1)
        stopped = job.finish()
    assert stopped.status == 75 and "all its ranks have died" not in stopped.stderr, stopped
    done = TCP.run(RING, *arguments, launcher="taskgraph run", env=env)
    assert done.status == 0 and results(done) == expected(arguments) and "mark 9\n" not in done.stdout, done


@pytest.mark.soak
@pytest.mark.parametrize("launcher", ["mpirun", "taskgraph run"])
def test_the_program_can_set_the_option(launcher):
    done = TCP.run(program(options="ucx_recovery=True"), launcher=launcher, env=KILL | {"TASKGRAPH_UCX_RECOVERY": "0"})
    assert done.status == 0 and "sum 40\n" in done.stdout and "takes over task 2" in done.stderr, done


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(100))
def test_two_kills_at_random_moments(seed, tmp_path):
    jobs = [["--size", size, "--epochs", epochs] for size, epochs in [(64, 1200), (20_000, 320), (500_000, 80)]]
    over_ucx.kill_twice([SHARED_MEMORY, TCP][seed % 2], seed, tmp_path, jobs, [{}, WITH_BACKUPS][seed // 2 % 2])


BREAKS_WHILE_WAITING = """
    from taskgraph.core.engine.worker.worker import Worker
    from taskgraph.errors import TransportError
    def run(worker):
        raise TransportError("MPI: MPI_ERR_OTHER (rank 1)")
    if is_victim:
        Worker.run = run
"""


def test_without_the_option_a_send_that_fails_outside_an_epoch_costs_a_relaunch_and_not_the_job():
    # A survivor may find a dead peer's connection reset before mpirun has ended the launch.
    source, env = program(before=BREAKS_WHILE_WAITING), {"TASKGRAPH_UCX_RECOVERY": "0"}
    done = replace(TCP, ranks=3).run(source, launcher="taskgraph run", env=env)
    assert (done.status, done.stdout) == (0, "sum 40\n") and "launching it again" in done.stderr, done


def test_a_survivor_that_recovers_before_its_launcher_ends_it_is_relaunched_and_not_stopped(tmp_path):
    slowly = "original = np.add\ndef add(*a, **k): time.sleep(0.08); return original(*a, **k)\nnp.add = add"
    env = {"TASKGRAPH_UCX_RECOVERY": "0", "TASKGRAPH_CHECKPOINT": str(tmp_path)}
    env["TASKGRAPH_FAULTS"] = "kill rank=1 epoch=2"
    done = TWO_RANKS.run(program(before=slowly), launcher="taskgraph run", env=env)
    assert (done.status, done.stdout) == (0, "sum 40\n") and "asked to stop" not in done.stderr, done
