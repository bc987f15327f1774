"""A program may call ``MPI.Finalize()`` at the end of its function, in the `exit` of a task, and after the job."""

from __future__ import annotations

import subprocess
import sys
import textwrap

import pytest

LOOP = """
    import atexit, sys, time
    import mpi4py
    import taskgraph as tg

    starts_mpi = sys.argv[1] == "itself"
    mpi4py.rc.initialize = not starts_mpi
    from mpi4py import MPI
    from mpi4py.MPI import Finalize
    if starts_mpi:
        MPI.Init_thread()
    else:
        atexit.register(MPI.Finalize)

    def main(comm):
        total = 0
        for step in comm.steps(20):
            time.sleep(0.002)
            total += comm.allreduce(step)
        MPI.Finalize() if comm.rank else Finalize()
        return total

    if total := tg.run(main, tasks=4, progress="off"):
        print(total)
    if not starts_mpi:
        MPI.Finalize()
"""

GRAPH = """
    import sys
    import taskgraph as tg

    class Ends(tg.Task):
        def set_epoch(self, ctx, epoch):
            ctx.compose(lambda ins, outs: None)

        def exit(self):
            from mpi4py import MPI
            MPI.Finalize()

    job = tg.Job("ends", 3, epochs=2, progress="off")
    job.set_task_builder(lambda task_id: Ends())
    status = job.start()
    from mpi4py import MPI
    before = MPI.Is_finalized()
    MPI.Finalize()
    sys.stdout.write(f"{status} {before} {MPI.Is_finalized()}\\n")
"""


@pytest.mark.soak
def test_a_loop_program_that_has_started_mpi_itself_ends_in_order(mpirun):
    done = mpirun.run(LOOP, ranks=2, args=["itself"])  # without ULFM, `mpirun` fails if a rank leaves MPI out
    assert (done.status, done.stdout) == (0, "760\n"), done


@pytest.mark.soak
def test_after_a_kill_nobody_waits_for_the_dead_rank(mpirun):
    done = mpirun.run(LOOP, ranks=3, args=["mpi4py"], ulfm=True, env={"TASKGRAPH_FAULTS": "kill rank=1 step=10"})
    assert done.stdout == "760\n" and "fault injected" in done.stderr, done
    assert "MPI_Finalize" not in done.stderr and "Traceback" not in done.stderr


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("ranks", [None, 2], ids=["alone", "mpirun"])
def test_mpi_runs_until_the_script_finalizes_it_although_tasks_have_asked_before(mpirun, ranks):
    if ranks is None:
        command = [sys.executable, "-c", textwrap.dedent(GRAPH)]
        printed = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout
    else:
        printed = mpirun.run(GRAPH, ranks=ranks).stdout
    assert printed == "0 False True\n" * (ranks or 1)
