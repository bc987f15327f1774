"""The checks of a graph tell the truth about libraries that call MPI, keep a solver, or order their data by a set."""

from __future__ import annotations

from tests.libraries.test_programs import need

GRAPH = """
import os, signal, sys, time
import numpy as np
import taskgraph as tg
{imports}

class Node(tg.Task):
    def init(self, framework):
        {init}

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        {step}

job = tg.Job("library", 2, epochs=4, progress="off")
job.set_task_builder(lambda task_id: Node())
sys.exit(job.start())
"""


def test_ase_read_in_init_is_named_until_its_use_of_mpi_is_turned_off(mpirun, tmp_path):
    need("ase")
    (tmp_path / "atom.xyz").write_text("1\n\nCu 0 0 0\n")
    for is_parallel in True, False:
        init = f"ase.io.read('atom.xyz', parallel={is_parallel})"
        done = mpirun.run(GRAPH.format(imports="import ase.io", init=init, step="pass"), ranks=2, cwd=tmp_path)
        assert (done.status, "through ase.parallel" in done.stderr) == (is_parallel, is_parallel), done


def test_cvxpy_is_not_offered_protect_which_would_refuse_its_solver(mpirun):
    need("cvxpy")
    init = "x, self.p = cp.Variable(), cp.Parameter(); self.problem = cp.Problem(cp.Minimize((x - self.p) ** 2))"
    step = "self.p.value = self.ctx.epoch; self.problem.solve(solver='OSQP')"
    done = mpirun.run(GRAPH.format(imports="import cvxpy as cp", init=init, step=step), ranks=1)
    assert "NOT PROTECTED: self.problem" in done.stderr and "self.problem._solver_cache" in done.stderr, done
    assert done.status == 0 and "framework.protect" not in done.stderr, done


def test_pyscf_resumes_with_another_order_of_sets_and_no_edit_is_blamed(mpirun, tmp_path):
    need("pyscf")
    init = "self.scf = framework.protect('scf', scf.RHF(gto.M(atom='Li 0 0 0; H 0 0 1.6', verbose=0)))"
    stop = "self.ctx.epoch == 0 == self.ctx.task_id and os.kill(os.getpid(), signal.SIGUSR1)"
    step = f"{stop}; time.sleep(0.1 * (self.ctx.epoch < 50))"  # or the job could end before it stops
    program = GRAPH.format(imports="from pyscf import gto, scf", init=init, step=step).replace("epochs=4", "epochs=999")
    env = {"TASKGRAPH_CHECKPOINT": str(tmp_path / "saved")}
    stopped, resumed = (mpirun.run(program, ranks=1, env=env | {"PYTHONHASHSEED": seed}) for seed in "12")
    assert (stopped.status, resumed.status) == (75, 0), resumed
    assert "only inside a library's object" in resumed.stderr and "after an edit" not in resumed.stderr, resumed
