"""Where a second thread may call MPI."""

import pytest

from taskgraph.core.system.mpi_threads import UcxUse
from taskgraph.core.system.mpi_version import Mpi
from taskgraph.core.system.network import Device, without_uct
from taskgraph.core.system.survival import ULFM
from tests.helpers.over_ucx import SHARED_MEMORY, needs_own_network

INFINIBAND = [Device("mlx5_0", "InfiniBand")]
TWO_MACHINES = {"OMPI_COMM_WORLD_SIZE": "4", "OMPI_COMM_WORLD_LOCAL_SIZE": "2"}
WITH_ULFM = TWO_MACHINES | {ULFM: "1"}


@pytest.mark.parametrize(
    ("version", "is_fixed"),
    [("4.0.7", False), ("4.1.6", False), ("4.1.7", True), ("5.0.3rc1", False), ("5.0.4", True), ("5.0.11", True)],
)
def test_ucx_needs_the_highest_thread_level_before_its_fix(version, is_fixed):
    use, mpi = UcxUse.of(INFINIBAND, TWO_MACHINES), Mpi("Open MPI", version)
    assert (use.obstacle(mpi, is_multiple=False) is None) == is_fixed
    assert use.obstacle(mpi, is_multiple=True) is None


def test_uct_is_safe_at_no_level():
    assert "--no-ulfm" in UcxUse.of(INFINIBAND, WITH_ULFM).obstacle(Mpi("Open MPI", "5.0.11"), is_multiple=True)


@pytest.mark.parametrize(
    ("devices", "environ"),
    [
        ([], TWO_MACHINES),
        ([], WITH_ULFM),
        (INFINIBAND, WITH_ULFM | {"OMPI_COMM_WORLD_LOCAL_SIZE": "4"}),
        *((INFINIBAND, WITH_ULFM | {"OMPI_MCA_btl": without_uct(btl)}) for btl in ("", "^ofi", "tcp,self")),
    ],
)
def test_shared_memory_and_tcp_allow_threads(devices, environ):
    assert UcxUse.of(devices, environ) == UcxUse()


def test_other_mpis_allow_threads():
    assert UcxUse.of(INFINIBAND, {}).obstacle(Mpi("MPICH", "4.0.2"), is_multiple=False) is None


CALLS_MPI = """
import sys, threading
import numpy as np
import taskgraph as tg
import mpi4py
{choice}

class Cell(tg.Task):
    def init(self, framework):
        self.u = framework.protect("u", np.arange(1 << 16) + framework.task_id)

    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: outs[0].put(self.u), outs=ctx.outbound(1 - ctx.task_id, "halo"))
        ctx.compose(self.solve)
        ctx.compose(lambda ins, outs: np.add(self.u, ins[0].get(), out=self.u), ctx.inbound(1 - ctx.task_id, "halo"))

    def solve(self, ins, outs):
        from mpi4py import MPI

        ghost = np.empty(64, int)
        for i in range(1000):
            MPI.COMM_SELF.Sendrecv(self.u[i : i + 64], 0, recvbuf=ghost, source=0)
            assert ghost[0] == self.u[i]

    def exit(self):
        from mpi4py import MPI

        has_thread = any(thread.name == "taskgraph-progress" for thread in threading.enumerate())
        return int(self.u[0]), MPI.Query_thread(), has_thread

job = tg.Job("solver", num_tasks=2, epochs=40)
job.set_task_builder(lambda task_id: Cell())
status = job.start()
if job.is_main:
    first, level, has_thread = job.results[0]
    print(first == 2**39, level == mpi4py.MPI.THREAD_{level}, has_thread)
sys.exit(status)
"""


@pytest.mark.soak_except(0, 1)
@pytest.mark.parametrize(
    ("choice", "level"),
    [
        ("", "MULTIPLE"),
        ("mpi4py.rc.thread_level = 'serialized'", "SERIALIZED"),
        ("mpi4py.rc.thread_level = 'multiple'", "MULTIPLE"),
        ("import os; os.environ['MPI4PY_RC_THREAD_LEVEL'] = 'funneled'", "FUNNELED"),
        ("mpi4py.rc.threads = False", "SINGLE"),
        (
            "mpi4py.rc(initialize=False, finalize=True); from mpi4py import MPI; MPI.Init_thread(MPI.THREAD_FUNNELED)",
            "FUNNELED",
        ),
    ],
)
def test_a_processor_may_call_mpi_at_the_level_that_its_program_has_chosen(mpirun, choice, level):
    done = mpirun.run(CALLS_MPI.format(choice=choice, level=level), ranks=2, env={"TASKGRAPH_RANKS_PER_HOST": "1"})
    assert (done.status, done.stdout) == (0, f"True True {level == 'MULTIPLE'}\n"), done
    assert " lost, " not in done.stderr, done


@needs_own_network
@pytest.mark.soak
@pytest.mark.parametrize("level", ["single", "funneled"])
def test_tg_run_refuses_a_level_without_threads_over_ucx(level):
    program = "import taskgraph as tg\ntg.run(lambda comm: print('started'), tasks=4)"
    done = SHARED_MEMORY.run(program, env={"MPI4PY_RC_THREAD_LEVEL": level})
    assert done.status != 0 and "started" not in done.stdout, done
    assert f"UCX is not safe for that at the thread level '{level}'" in done.stderr, done
