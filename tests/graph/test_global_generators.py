"""Each task has its own state of the global random generators, which is saved with it."""

from __future__ import annotations

import os
import random
import shutil

import numpy as np
import pytest

import taskgraph as tg
from tests.helpers.graph_programs import Program, wrong_after_kill, wrong_after_resume
from tests.helpers.thread_pools import ends_thread_pools  # noqa: F401

pytestmark = pytest.mark.usefixtures("in_own_folder")

SEED = "random.seed(self.id); np.random.seed(self.id)"
SEEDED = {
    "Python": Program(SEED, "return random.random()"),
    "NumPy": Program(SEED, "return np.random.rand()"),
    "pairs of normal variates": Program(SEED, "return np.random.randn() + random.gauss(0, 1)"),
    "draws in init": Program(f"{SEED}; self.x = np.random.randn(9001)", "return self.x[epoch] + np.random.randn()"),
    "late first draw": Program(SEED, "return epoch >= LATE and np.random.rand() + random.random()"),
    "one draw": Program(SEED, "return epoch in (1, EPOCHS - 1) and np.random.rand() + random.random()"),
    "same seed in all tasks": Program("np.random.seed(3)", "return np.random.rand()"),
    "seed in an epoch": Program(step="if epoch % 4 == 0: np.random.seed(epoch + self.id)\nreturn np.random.rand()"),
    "imported function": Program(
        SEED, "return rand() + uniform(0, 1)", "from numpy.random import rand\nfrom random import uniform"
    ),
    "module in an attribute": Program(f"{SEED}; self.rng = np.random", "return self.rng.rand()"),
    "protected module": Program(f"{SEED}; self.rng = framework.protect('rng', np.random)", "return self.rng.rand()"),
    "method in an attribute": Program(
        f"{SEED}; self.draw = np.random.rand, random.random", "return sum(f() for f in self.draw)"
    ),
    "distribution of SciPy": Program(
        f"{SEED}; self.x = scipy.stats.norm()", "return self.x.rvs() + scipy.stats.expon.rvs()", "import scipy.stats"
    ),
    "environment": Program(
        "os.environ.pop('TALLY', None)",
        "if epoch >= LATE: os.environ.update(TALLY=os.getenv('TALLY', '1') + str(self.id))\n"
        "if epoch == EPOCHS - 1: return int(os.environ.pop('TALLY'))\n"
        "return int(os.getenv('TALLY', 0))",
        "import os",
    ),
    "thread of the task": Program(
        SEED,
        "with ThreadPoolExecutor(1) as pool: return pool.submit(np.random.rand).result()",
        "from concurrent.futures import ThreadPoolExecutor",
    ),
}


@pytest.mark.parametrize("name", SEEDED)
def test_a_seed_in_init_gives_the_numbers_of_a_process_of_its_own(name, caplog):
    program = SEEDED[name]
    assert (program.run(), program.rehearsed(), caplog.messages) == (program.plain(), program.plain(), [])


def test_so_it_does_with_ranks_as_threads():
    program = SEEDED["pairs of normal variates"]
    job = program.job()
    assert (tg.testing.run(job, ranks=2), list(job.results)) == (0, program.plain())


@pytest.mark.slow
def test_so_it_does_after_a_resume():
    assert wrong_after_resume(SEEDED) == []


def test_so_it_does_after_a_kill(mpirun):
    assert wrong_after_kill({name: one for name, one in SEEDED.items() if "SciPy" not in name}, mpirun) == []


def test_the_driver_finds_its_generators_as_it_has_left_them():
    SEEDED["pairs of normal variates"].with_top("random.seed(8); np.random.seed(8); np.random.randn()").rehearsed()
    assert (random.random(), np.random.randn()) == (random.Random(8).random(), np.random.RandomState(8).randn(2)[1])


def test_the_draws_of_an_import_do_not_count_for_the_task_that_comes_first(tmp_path, monkeypatch):
    (tmp_path / "draws_when_imported.py").write_text("import random; random.random()")
    monkeypatch.syspath_prepend(tmp_path)
    program = Program("random.seed(1)", "import draws_when_imported; return random.random()")
    assert program.run() == program.plain()


def test_what_an_import_or_a_cached_function_puts_into_the_environment_serves_all_tasks(tmp_path, monkeypatch):
    (tmp_path / "sets_when_imported.py").write_text("import os; os.environ['OF_IMPORT'] = '1'")
    monkeypatch.syspath_prepend(tmp_path)
    for name in "OF_IMPORT", "OF_CACHE", "OF_TASK":
        monkeypatch.setenv(name, "0")
    program = Program(
        step="os.environ['OF_TASK'] = '1'; import sets_when_imported; set_up()\n"
        "return int(os.environ['OF_IMPORT']) + int(os.environ['OF_CACHE'])",
        top="import functools, os\n@functools.cache\ndef set_up(): os.environ['OF_CACHE'] = '1'",
    )
    assert (np.unique(program.run()).tolist(), os.environ["OF_TASK"]) == ([2], "0")


WALK = """
import os, random, signal, sys
import numpy as np
import taskgraph as tg

class Walker(tg.Task):
    def init(self, framework):
        self.data, self.drawn = np.random.rand(9000), []

    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: self.drawn.append(self.data[epoch] + np.random.rand() + random.random()))
        if epoch == 2 and ctx.task_id and "JOB_STOPS" in os.environ:
            os.kill(os.getpid(), signal.SIGUSR1)

    def exit(self):
        return sum(self.drawn)

{}
job = tg.Job("walk", 2, epochs=6, progress="off", strict=True)
job.set_task_builder(lambda task_id: Walker())
status = job.start()
if job.is_main and not status:
    print(*job.results)
sys.exit(status)
"""


def test_two_runs_without_a_seed_differ_and_a_resume_goes_on_with_the_entropy_of_its_run(forked, tmp_path):
    (script := tmp_path / "walk.py").write_text(WALK.format(""))
    results = [forked.run(script).stdout.split() for _ in range(2)]
    assert len({*results[0], *results[1]}) == 4
    assert forked.run(script, TASKGRAPH_CHECKPOINT="saved", JOB_STOPS="").status == 75
    shutil.copytree("saved", "copy")
    first, second = (forked.run(script, TASKGRAPH_CHECKPOINT=store) for store in ("saved", "copy"))
    assert first.status == 0 and "goes on at epoch 3" in first.stderr and first.stdout == second.stdout, first


@pytest.mark.parametrize("seed", ["np.random.seed({})", "random.seed({})", "os.environ['TASKGRAPH_SEED'] = '{}'"])
def test_the_seed_of_the_script_counts_and_no_two_tasks_draw_the_same(forked, tmp_path, seed):
    def results(number, **environ):
        (script := tmp_path / "walk.py").write_text(WALK.format(seed.format(number)))
        return forked.run(script, **environ).stdout.split()

    first = results(0)
    assert len({*first, *results(1)}) == 4
    assert results(0, TASKGRAPH_CHECKPOINT="saved", JOB_STOPS="") == []
    assert results(0, TASKGRAPH_CHECKPOINT="saved") == results(0, TASKGRAPH_REHEARSE=1) == first


def test_of_seeds_that_differ_between_the_ranks_that_of_rank_0_counts(mpirun, forked, tmp_path):
    seed = "rank = int(os.environ.get('OMPI_COMM_WORLD_RANK', 0)); np.random.seed(rank); random.seed(rank)"
    (script := tmp_path / "walk.py").write_text(WALK.format(seed))
    done = mpirun.run(script, ranks=2, ulfm=True, env={"TASKGRAPH_FAULTS": "kill rank=0 epoch=3"})
    assert (done.status, done.stdout) == (0, forked.run(script).stdout), done
