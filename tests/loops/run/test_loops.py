"""Loop programs as a whole: their arguments, their mistakes, and the deaths of their processes."""

from __future__ import annotations

import os
import re
import threading
from pathlib import Path

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.loops.run import runner, scheduler
from tests.helpers.scripts import alone

STEPS = 9


def sums(comm):
    w, old, history = np.zeros(4), np.ones(4), []
    for step in comm.steps(STEPS):  # noqa: B007
        w, old = old + comm.allreduce(1.0), w
        history.append(float(w.sum()))
    return w, old, history, step


def has_restart_files_of_its_own(comm, folder):
    file = folder / f"{comm.rank}.npz"
    start, x = (int(np.load(file)["at"]), np.load(file)["x"]) if file.exists() else (0, np.zeros(2))
    for step in comm.steps(20 - start):
        x += comm.allreduce(1)
        if (start + step) % 5 == 4:
            np.savez(file, at=start + step + 1, x=x)
    return x


def test_code_before_a_loop_may_read_what_the_loop_has_written(tmp_path):
    found = tg.run(has_restart_files_of_its_own, args=(tmp_path,), tasks=2, progress="off", rehearse=1)
    assert found.tolist() == [40, 40]


def counted(comm):
    return sum(step for step in comm.steps(STEPS))


def enumerated(comm):
    for _, _ in enumerate(comm.steps(STEPS)):
        pass


def enumerated_later(comm):
    steps = comm.steps(STEPS)
    for _, _ in enumerate(steps):
        pass


def a_file(comm):
    with Path(os.devnull).open("w") as log:
        for step in comm.steps(STEPS):
            print(step, file=log)


def late_binding(comm):
    hooks = []
    for step in comm.steps(STEPS):
        hooks.append(lambda: step)  # noqa: B023
    return [hook() for hook in hooks]


def no_number(comm):
    for _ in comm.steps(range(STEPS)):
        pass


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "message"),
    [
        (counted, "must be used directly, as in `for step in comm.steps"),
        (enumerated, "must be used directly, as in `for step in comm.steps"),
        (enumerated_later, "must be used directly, as in `for step in comm.steps"),
        (a_file, "log is an open file"),
        (late_binding, "reads step, which the loop reassigns: .* step=step"),
        (no_number, "has to be an integer"),
    ],
)
def test_what_would_be_lost_is_refused_by_name(program, message):
    with pytest.raises(tg.UsageError, match=message):
        tg.run(program, tasks=2, progress="off", rehearse=1)


def test_the_number_of_tasks_is_called_tasks():
    with pytest.raises(tg.UsageError, match="use tasks= instead"):
        tg.run(sums, num_tasks=8)


def test_a_lambda_needs_no_name():
    assert tg.run(lambda comm: comm.allreduce(1), tasks=3, progress="off") == 3


def divides_by_zero(comm):
    for step in comm.steps(STEPS):
        step // 0


def test_the_traceback_of_an_error_begins_in_the_program():
    with pytest.raises(ZeroDivisionError, match="by zero") as found:
        tg.run(divides_by_zero, tasks=2, progress="off")
    assert [entry.name for entry in found.traceback][1:] == ["divides_by_zero"]
    assert found.value.__notes__ == ["in task 0, step 0"]


def adds(comm, shared, fixed):
    for _ in comm.steps(STEPS):
        shared += comm.allreduce(fixed[0])
    return shared, fixed


def test_each_task_has_its_own_copy_of_the_arguments():
    shared, fixed = np.zeros(2), np.ones(2)
    fixed.flags.writeable = False
    for rehearse in (0, 1):
        found = tg.run(adds, args=(shared, fixed), tasks=2, progress="off", rehearse=rehearse)
        assert found[0].tolist() == [2 * STEPS] * 2
        assert found[1] is fixed, "a read-only array is not copied"
        assert not shared.any()
    with pytest.raises(tg.UsageError, match=r"args\[0\] cannot be copied for each task .* create it in the function"):
        tg.run(adds, args=(threading.Lock(), fixed), progress="off")


def starts_many_loops(comm):
    x = np.zeros(1000)
    for _ in range(6):
        for _ in comm.steps(2):
            x += 1


def test_many_loops_within_a_loop_over_range_are_worth_a_warning(monkeypatch, caplog):
    monkeypatch.setattr(runner, "MOST_KEPT", 20_000)
    tg.run(starts_many_loops, progress="off")
    assert [record.getMessage()[:30] for record in caplog.records] == ["task 0 has finished 4 loops ov"]


def test_an_option_lists_what_is_kept(capsys):
    tg.run(adds, args=(np.zeros(1000), np.ones(1)), tasks=2, progress="off", list_state=1)
    lines = capsys.readouterr().err.splitlines()
    assert lines[0].startswith("the loop over comm.steps in line")
    assert lines[2].split() == ["8,000", "shared"]


def both_receive_first(comm):
    comm.send(comm.recv(source=1 - comm.rank), 1 - comm.rank)


def only_the_master_has_steps(comm):
    if comm.rank:
        while (number := comm.recv(source=0)) is not None:
            comm.send(number**2, 0)
        return None
    squares = []
    for step in comm.steps(STEPS):
        comm.send(step, 1)
        squares.append(comm.recv())
    comm.send(None, 1)
    return squares


def other_collectives(comm):
    return comm.allreduce(1.0) if comm.rank else comm.bcast(1.0)


def test_a_deadlock_names_who_waits_for_whom_and_where():
    with pytest.raises(
        tg.GraphError, match=r"task 0 waits for task 1 in line \d+ of test_loops.py, at `.*recv.*`; task 1"
    ):
        tg.run(both_receive_first, tasks=2, progress="off")


def others_leave(comm, source):
    for step in comm.steps(STEPS):
        if comm.rank and step == 3:
            return
        comm.recv(source=source) if comm.rank == 0 else comm.send(step, 0)


@pytest.mark.parametrize(
    ("source", "ended"), [(1, "; task 1 has ended$"), (-1, "; task 1 has ended; task 2 has ended$")]
)
def test_a_deadlock_names_awaited_tasks_that_have_ended(source, ended):
    with pytest.raises(tg.GraphError, match=ended):
        tg.run(others_leave, args=(source,), tasks=3, progress="off")


LEAVES_EARLY = """
    import sys
    import taskgraph as tg

    def main(comm):
        for step in comm.steps(10):
            if comm.rank == 1 and step == 3:
                sys.exit()
            comm.barrier()

    tg.run(main, tasks=2, progress="off")
"""


def test_under_mpi_a_deadlock_names_awaited_tasks_that_have_ended(mpirun):
    done = mpirun.run(LEAVES_EARLY, ranks=2, ulfm=True)
    assert re.search(
        r"^taskgraph: rank 0, task 0: no task can continue: .*"
        r"task 0 waits for task 1 in line \d+ of \S+ in step 3, at `.*`; task 1 has ended \(status 1\)",
        done.stderr,
        re.MULTILINE,
    )


def test_a_task_without_steps_is_named_because_no_state_is_saved(monkeypatch, caplog):
    monkeypatch.setattr(scheduler, "PATIENCE_S", 0.0)
    found = tg.run(only_the_master_has_steps, tasks=2, progress="off", rehearse=1)
    assert found == [step**2 for step in range(STEPS)]
    (record,) = caplog.records
    assert "task 1 waits for task 0 in line" in record.message
    assert "Use comm.steps there too" in record.message


def test_tasks_that_call_different_collectives_are_named():
    with pytest.raises(tg.UsageError, match=r"called bcast\(.*but task 1 called allreduce|called allreduce"):
        tg.run(other_collectives, tasks=2, progress="off")


DATATYPES = """
    import numpy as np
    import taskgraph as tg
    from mpi4py import MPI

    def gathers(comm):
        counts = [rank + 1 for rank in range(comm.size)]
        mine, everything = np.full(comm.rank + 1, comm.rank + 0.5), np.zeros(sum(counts))
        for step in comm.steps(5):
            comm.Allgatherv([mine, MPI.DOUBLE], [everything, counts, None, MPI.DOUBLE])
            mine += everything.sum()
        return everything.tolist()

    print(tg.run(gathers, tasks=3, progress="off") == tg.run(gathers, tasks=3, progress="off", rehearse=1))
"""


@pytest.mark.soak
def test_a_buffer_may_come_with_a_datatype_of_mpi4py(mpirun):
    assert mpirun.run(DATATYPES, ranks=1).stdout == "True\n"


OUTSIDE = """
    import time
    import numpy as np
    import taskgraph as tg

    DATA, TIMES, calls = np.ones(9), {}, 0

    def counts(x):
        global calls
        calls += 1
        return x

    def main(comm):
        DATA[:] *= comm.rank + 1
        for step in comm.steps(400):
            time.sleep(0.002)
            DATA[step % 9] += comm.allreduce(counts(1))
            TIMES[step % 7] = TIMES.get(step % 7, 0) + step
        return comm.gather((DATA.tolist(), sorted(TIMES.items()), calls))

    found = tg.run(main, tasks=3, progress="off")
    if found is not None:
        print(found)
"""


@pytest.mark.soak
def test_variables_at_module_level_survive_with_their_task(mpirun, tmp_path):
    whole = alone(tmp_path / "alone", OUTSIDE)
    killed = mpirun.run(OUTSIDE, ranks=3, ulfm=True, env={"TASKGRAPH_FAULTS": "kill rank=1 step=200"})
    assert "1 failure survived" in killed.stderr, killed
    assert killed.stdout == whole.stdout != "", whole


DERIVED = """
    import sys
    import numpy as np
    import taskgraph as tg
    from mpi4py import MPI

    def exchanges_columns(comm):
        u = np.arange(16.0).reshape(4, 4) + 100 * comm.rank
        other = 1 - comm.rank
        column = MPI.DOUBLE.Create_vector(4, 1, 4).Commit()
        corner = MPI.DOUBLE.Create_subarray([4, 4], [2, 2], [0, 0]).Commit()
        memory = u.reshape(-1)
        again = comm.Recv_init([u, 1, corner], other, tag=2)
        for step in comm.steps(3):
            comm.Sendrecv([memory[1:], 1, column], other, 0, [memory[3:], 1, column], other, 0)
            again.Start()
            request = comm.Irecv([memory, 1, column], other, tag=1)
            comm.Send(np.full(4, float(step)), other, tag=1)
            request.Wait()
            comm.Send([u, 1, corner], other, tag=2)
            again.Wait()
            u[:, 1] += 1
        return u.tolist()

    def sums_a_column(comm):
        comm.Allreduce([np.eye(3), 1, MPI.DOUBLE.Create_vector(3, 1, 3)], np.zeros(3))

    if sys.argv[1] == "refused":
        tg.run(sums_a_column, progress="off")
    print(tg.run(exchanges_columns, tasks=2, progress="off", rehearse=int(sys.argv[1])))
"""


@pytest.mark.soak
def test_a_derived_datatype_selects_what_is_sent_and_received(mpirun):
    u = [np.arange(16.0).reshape(4, 4) + 100 * rank for rank in range(2)]
    for step in range(3):
        columns = [one[:, 1].copy() for one in u]
        for rank in range(2):
            u[rank][:, 3] = columns[1 - rank]
            u[rank][:, 0] = step
        corners = [one[:2, :2].copy() for one in u]
        for rank in range(2):
            u[rank][:2, :2] = corners[1 - rank]
            u[rank][:, 1] += 1
    for rehearse in (0, 1):
        assert mpirun.run(DERIVED, ranks=1, args=[rehearse]).stdout == f"{u[0].tolist()}\n"


@pytest.mark.soak
def test_a_reduction_refuses_a_datatype_that_selects(mpirun):
    done = mpirun.run(DERIVED, ranks=1, args=["refused"])
    assert done.status != 0
    assert "sendbuf has a derived datatype that does not describe the items of its array" in done.stderr


RETURNS = """
    import taskgraph as tg

    def count(comm):
        for step in comm.steps(10):
            comm.barrier()
        return step

    print(tg.run(count, tasks=3, progress="off"), flush=True)
"""


@pytest.mark.soak
def test_a_job_whose_result_dies_with_its_rank_does_not_succeed_in_silence(mpirun):
    def killed_at(phase):
        return mpirun.run(RETURNS, ranks=3, ulfm=True, env={"TASKGRAPH_FAULTS": f"kill rank=0 step=0+ phase={phase}"})

    before, after = killed_at("commit.exiting"), killed_at("commit.ending")
    assert (before.status, sorted(before.stdout.split())) == (0, ["9", "None"]), "another rank has taken over the task"
    assert after.status == 1 and "9" not in after.stdout, after  # a rank may have left with its own None
    assert after.stderr.count("the result is lost: rank 0 died while holding it, after all tasks had finished") == 1


FARM = """
    import time
    from mpi4py import MPI
    import taskgraph as tg

    def master(comm):
        jobs, found, busy, status = list(range(400)), [], comm.size - 1, MPI.Status()
        for step in comm.steps():
            if not busy:
                return sorted(found)
            done = comm.recv(source=MPI.ANY_SOURCE, status=status)
            found += [] if done is None else [done]
            job = jobs.pop() if jobs else None
            comm.send(job, dest=status.source)
            busy -= job is None

    def worker(comm):
        comm.send(None, dest=0)
        for step in comm.steps():
            job = comm.recv(source=0)
            if job is None:
                return
            time.sleep(0.003)
            comm.send(job * job, dest=0)

    def farm(comm):
        return worker(comm) if comm.rank else master(comm)

    found = tg.run(farm, tasks=4, progress="off")
    if found is not None:
        print(found == [job * job for job in range(400)])
"""


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("rank", [0, 2])
def test_a_master_and_its_workers_go_on_where_they_were(mpirun, rank):
    """Workers wait for their next job at the start of a step, and never stop before one."""
    killed = mpirun.run(FARM, ranks=4, ulfm=True, env={"TASKGRAPH_FAULTS": f"kill rank={rank} step=90"})
    assert killed.stdout == "True\n", killed
    (resumed,) = re.findall(r"goes back to step (\d+) with", killed.stderr)
    assert int(resumed) > 0, killed


WORLD = """
    import os, sys
    import taskgraph as tg
    from mpi4py import MPI
    from mpi4py.MPI import COMM_WORLD

    class Solver:
        def where(self):
            return self.world.rank

    solver, worlds, copied = Solver(), [MPI.COMM_WORLD], MPI.COMM_WORLD.Dup()
    solver.world = MPI.COMM_WORLD
    file = MPI.File.Open(MPI.COMM_WORLD, __file__)

    def as_a_default(world=MPI.COMM_WORLD):
        return world.rank

    def around_a_function(world):
        return lambda: world.rank

    in_a_closure = around_a_function(MPI.COMM_WORLD)

    def program(comm):
        for step in comm.steps(2):
            for text in sys.argv[1:] if comm.rank == step == 0 else ():
                try:
                    print(text, "->", eval(text))
                except tg.UsageError as error:
                    print(text, "->", str(error).partition(" but ")[0])

    def not_used(comm=MPI.COMM_WORLD):
        comm = comm or MPI.COMM_WORLD
        return sum(comm.allreduce(comm.rank) for step in range(2))

    tg.run(program, progress="off")
    result = tg.run(not_used, progress="off")
    if result is not None:
        print("then", result, COMM_WORLD.size, as_a_default(), copied.rank, os.environ["OMPI_COMM_WORLD_RANK"])
    file.Close()
"""

OF_PROCESS = {
    "MPI.COMM_WORLD.rank": "MPI.COMM_WORLD.rank",
    "COMM_WORLD.Get_rank()": "MPI.COMM_WORLD.Get_rank",
    "as_a_default()": "MPI.COMM_WORLD.rank",
    "in_a_closure()": "MPI.COMM_WORLD.rank",
    "solver.where()": "MPI.COMM_WORLD.rank",
    "worlds[0].bcast(0)": "MPI.COMM_WORLD.bcast",
    "copied.Barrier()": "MPI.Intracomm.Barrier",
    "file.Get_size()": "MPI.File.Get_size",
    "os.environ['OMPI_COMM_WORLD_RANK']": "OMPI_COMM_WORLD_RANK in os.environ",
    "os.getenv('OMPI_COMM_WORLD_RANK')": "OMPI_COMM_WORLD_RANK in os.environ",
}
OF_ANY_TASK = {
    "MPI.COMM_SELF.rank": 0,
    "MPI.COMM_SELF.Dup().size": 1,
    "MPI.File.Open(MPI.COMM_SELF, __file__).Close()": None,
    "copied == MPI.COMM_WORLD": False,
    "getattr(copied, 'shape', None)": None,
    "os.environ['OMPI_COMM_WORLD_LOCAL_RANK']": 0,
    "'OMPI_COMM_WORLD_RANK' in os.environ": True,
    "len(dict(os.environ)) - len(os.environ)": 0,
}


def test_what_belongs_to_a_process_is_refused_within_a_task(mpirun):
    done = mpirun.run(WORLD, ranks=2, args=[*OF_PROCESS, *OF_ANY_TASK])
    refused = [f"{text} -> {name} belongs to this process," for text, name in OF_PROCESS.items()]
    allowed = [f"{text} -> {value}" for text, value in OF_ANY_TASK.items()]
    *lines, then = done.stdout.splitlines()
    assert lines == refused + allowed, done
    assert (then, done.status) == ("then 2 2 0 0 0", 0), "it is there again after the job"


RANKS = """
    import sys
    import taskgraph as tg
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    rank, size = world.Get_rank(), world.size
    SEED = 100 + rank
    data = list(range(9)) if rank == 0 else None
    data = world.bcast(data)

    def direct(comm):
        for step in comm.steps(2):
            comm.allreduce(rank)

    def computed(comm):
        def seed():
            return SEED

        for step in comm.steps(2):
            seed()

    class Solver:
        def __init__(self, comm):
            self.world, self.rank = comm, comm.rank

    def assigned(comm):
        global rank
        rank = 7 + comm.rank
        for step in comm.steps(2):
            found = rank
        return found

    def of_tasks(comm):
        solver = Solver(comm)
        for step in comm.steps(2):
            rank = max(solver.rank, solver.world.rank)
        return rank + len(data) + size

    print(tg.run(globals()[sys.argv[1]], progress="off"))
"""


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(("program", "name"), [("direct", "rank, which line 7"), ("computed", "SEED, which line 8")])
def test_the_rank_of_a_process_is_refused_in_a_variable_at_module_level(mpirun, program, name):
    done = mpirun.run(RANKS, ranks=2, args=[program])
    assert done.status == 1, done
    assert name in done.stderr
    assert "depends on the rank of this process" in done.stderr


@pytest.mark.soak
@pytest.mark.parametrize(("program", "found"), [("of_tasks", "10"), ("assigned", "7")])
def test_what_all_processes_have_in_common_is_no_rank_nor_what_the_task_assigns(mpirun, program, found):
    assert found in mpirun.run(RANKS, ranks=1, args=[program]).stdout


REFUSED_BY_MPI4PY = """
    import taskgraph as tg
    from mpi4py import MPI

    def makes_a_window(comm):
        MPI.Win.Create(bytearray(8), comm=comm)

    tg.run(makes_a_window, progress="off")
"""


@pytest.mark.soak
def test_where_mpi4py_refuses_comm_the_error_says_so(mpirun):
    advice = "so no library can use it. To use the communicators of MPI or of a library, write `for step in tg.steps"
    assert advice in mpirun.run(REFUSED_BY_MPI4PY, ranks=1).stderr


KILLED = """
    import os, signal, sys, time
    from pathlib import Path
    import numpy as np
    import taskgraph as tg

    class Point:
        pass

    def fit(comm, deaths):
        x = np.random.default_rng(comm.rank).normal(size=(200, 5))
        w, total, point = np.zeros(5), 0.0, Point()
        for step in comm.steps(300):
            assert type(point) is Point  # this class, not a copy that was pickled in another process
            point = Point()
            comm.send(np.full(9000, step), (comm.rank + 1) % comm.size, tag=7)  # the small one must not overtake it
            comm.send(step, (comm.rank + 1) % comm.size, tag=7)
            assert comm.recv(source=(comm.rank - 1) % comm.size, tag=7).shape == (9000,)
            assert comm.recv(source=(comm.rank - 1) % comm.size, tag=7) == step
            w -= 0.1 * comm.allreduce(x.T @ (x @ w - x.sum(axis=1))) / 600
            total += comm.recv(source=(comm.rank - 1) % comm.size) if step else 0.0
            comm.send(float(w[0]), (comm.rank + 1) % comm.size)
            time.sleep(0.001)
            for task, at in deaths:
                if (task, at) == (comm.rank, step) and not os.access(f"died{task}", os.F_OK):
                    Path(f"died{task}").touch()
                    os.kill(os.getpid(), signal.SIGKILL)
        comm.recv(source=(comm.rank - 1) % comm.size)
        return w.tobytes().hex(), total

    found = tg.run(fit, args=([(1, 100), (4, 200)] if len(sys.argv) > 1 else [],), tasks=6, progress="off")
    if found:
        print(*found)
"""


def test_under_mpi_processes_die_and_the_result_has_the_same_bits(mpirun, tmp_path):
    whole = alone(tmp_path / "alone", KILLED)
    killed = mpirun.run(KILLED, ranks=3, args=["killed"], ulfm=True, cwd=tmp_path)
    assert killed.stdout == whole.stdout != "", killed
    assert "2 failures survived" in killed.stderr, killed


STREAMS = """
    import numpy as np
    import taskgraph as tg

    def streams(comm):
        x, total = np.zeros(100), 0.0
        for step in comm.steps(60):
            for x[0] in range(300 * step, 300 * step + 300):
                for task in range(1, comm.size):
                    if comm.rank == 0:
                        comm.send(x, task)
                    elif comm.rank == task:
                        total += comm.recv(source=0)[0]
        return comm.reduce(total)

    print(tg.run(streams, tasks=4, progress="off") or "", end="")
"""


@pytest.mark.soak
def test_a_rank_dies_with_many_values_on_the_way_to_it(mpirun):
    """MPI never gets back the memory in which they are. Nor may it end the sender when one turns out to be sent."""
    killed = mpirun.run(STREAMS, ranks=4, ulfm=True, env={"TASKGRAPH_FAULTS": "kill rank=1 step=30"})
    assert (killed.stdout, killed.status) == (str(3 * sum(range(300 * 60))) + ".0", 0), killed
    assert "1 failure survived (rank 1 lost)" in killed.stderr, killed


DRAWS = """
    import random
    import numpy as np
    import taskgraph as tg

    def draws(comm):
        x = comm.gather((random.random(), np.random.rand()))
        for step in comm.steps(3):
            x = comm.gather((x, random.random(), np.random.rand()))
        return x

    print(tg.run(draws, tasks=2, progress="off") or "", end="")
"""


@pytest.mark.soak
def test_a_task_that_is_lost_before_its_first_snapshot_draws_the_same_random_numbers_again(mpirun):
    """Another process makes it again, in which tasks, and libraries, have drawn numbers."""
    faults = {"TASKGRAPH_FAULTS": "kill rank=1 step=0+ phase=compute.end"}
    killed = mpirun.run(DRAWS, ranks=2, ulfm=True, env=faults)
    assert killed.stdout == mpirun.run(DRAWS, ranks=1).stdout != "", killed
    assert "1 failure survived" in killed.stderr, killed


IN_STEP = """
import time
import taskgraph as tg

def main(comm):
    total = 0
    for step in comm.steps(80):
        time.sleep(0.005)
        total += comm.allreduce(step)
    return total

total = tg.run(main, tasks=3)
if total is not None:
    print(total)
"""


@pytest.mark.soak
def test_tasks_that_need_each_other_in_each_step_still_reach_boundaries(mpirun):
    """Each task begins a step within microseconds of the others. If one of them stops at once, it is the only one."""
    killed = mpirun.run(IN_STEP, ranks=3, ulfm=True, env={"TASKGRAPH_FAULTS": "kill rank=1 step=60"})
    assert killed.stdout == f"{3 * sum(range(80))}\n", killed
    (resumed,) = re.findall(r"goes back to step (\d+) with", killed.stderr)
    assert int(resumed) > 0, killed


RING = """
import time
import taskgraph as tg
from taskgraph.loops.run.scheduler import Scheduler

Scheduler.counts = {"run": 0, "_resume": 0}  # a variable of this script would belong to one task

def count(name, method):
    def counted(self):
        Scheduler.counts[name] += 1
        return method(self)
    setattr(Scheduler, name, counted)

for name in Scheduler.counts:
    count(name, getattr(Scheduler, name))

def main(comm):
    x = comm.rank
    for step in comm.steps(3 * comm.rank):
        pass
    for step in comm.steps(400):
        time.sleep(0.002 if (step + comm.rank) % 7 else 0.004)
        if step % 2:
            x = comm.sendrecv(x, dest=(comm.rank + 1) % comm.size, source=(comm.rank - 1) % comm.size)
    return x

if tg.run(main, tasks=4, progress="off") is not None:
    print(Scheduler.counts["run"], Scheduler.counts["_resume"])
"""


@pytest.mark.soak
@pytest.mark.parametrize("ranks", [1, 4])
def test_a_ring_reaches_boundaries_although_its_tasks_are_at_different_steps(mpirun, ranks):
    """An attempt fails only until each task has begun the second loop, as the first one has another length for each."""
    found = mpirun.run(RING, ranks=ranks, ulfm=True)
    epochs, failed = map(int, found.stdout.split())
    assert epochs >= 3, found
    assert failed < epochs, found


NESTED = """
import time
import taskgraph as tg

def main(comm):
    for step in comm.steps(30):
        for _ in comm.steps(5):
            time.sleep(0.002)
            comm.barrier()

tg.run(main, tasks=2)
"""


@pytest.mark.soak
def test_after_a_failure_in_an_inner_loop_the_steps_of_the_outer_one_are_counted(mpirun):
    killed = mpirun.run(NESTED, ranks=2, ulfm=True, env={"TASKGRAPH_FAULTS": "kill rank=1 step=12"})
    assert "taskgraph: 30 steps, 1 failure survived" in killed.stderr, killed


SEVERAL_LOOPS = """
    import taskgraph as tg

    def count(comm):
        for first in comm.steps(10):
            comm.barrier()
        for second in comm.steps(10):
            comm.barrier()
            if second == 7:
                break
        for third in comm.steps(3):
            comm.barrier()

    tg.run(count, tasks=4)
"""


@pytest.mark.soak
@pytest.mark.parametrize("step", ["step=6 nth=2", "step=16+", "step=7 nth=2"])
def test_a_failure_may_be_injected_into_a_later_loop_and_the_steps_of_all_loops_are_counted(mpirun, step):
    done = mpirun.run(SEVERAL_LOOPS, ranks=2, ulfm=True, env={"TASKGRAPH_FAULTS": f"kill rank=1 {step}"})
    assert f"fault injected: kill rank=1 {step.split()[0]}" in done.stderr
    assert "taskgraph: 21 steps, 1 failure survived" in done.stderr


@pytest.mark.soak
def test_a_failure_that_was_not_injected_is_named_at_the_end(mpirun):
    done = mpirun.run(SEVERAL_LOOPS, ranks=2, ulfm=True, env={"TASKGRAPH_FAULTS": "kill rank=1 step=9 nth=2"})
    assert (
        "fault not injected: kill rank=1 step=9 phase=compute nth=2: the rank never reached this point" in done.stderr
    )
