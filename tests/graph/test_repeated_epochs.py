"""A graph that has lost state within a library fails at its restore, and one that may differ by itself does not."""

import sqlite3
from contextlib import closing

import pytest

from tests.helpers import scripts

PROGRAM = """
import ctypes, sqlite3, timeit
libc = ctypes.CDLL(None)
libc.drand48.restype = ctypes.c_double
pause = time.sleep

class Walker(tg.Task):
    def init(self, framework):
        self.x, self.born = np.zeros(3), os.getpid()

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step, outs=[ctx.outbound((ctx.task_id + 1) % 2, "x")])
        ctx.compose(self.add, ins=[ctx.inbound((ctx.task_id + 1) % 2, "x")])

    def step(self, ins, outs):
        pause(0.05)
        if (self.ctx.task_id, self.ctx.epoch) == (0, 5) and "JOB_STOPS" in os.environ:
            signal.raise_signal(signal.SIGUSR1)
        outs[0].put(np.full(3, {value}))

    def add(self, ins, outs):
        self.x += ins[0].get()

job = tg.Job("walk", num_tasks=2, epochs=12, checkpoint="saved")
job.set_task_builder(lambda task_id: Walker())
sys.exit(job.start())
"""
HIDDEN = "-libc.drand48()"  # on a busy machine, a small positive number could be a duration
DIFFERS = "was repeated and gave different values for the value for"


def run(script, env=None, **options):
    return scripts.run(script, env={"PACED": ""} | (env or {}), **options)


def stopped(folder, value, ranks=None):
    script = scripts.write(folder, PROGRAM.format(value=value))
    done = run(script, {"JOB_STOPS": ""}, ranks=ranks)
    assert done.status == 75, done
    return script


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("ranks", [None, 2])
def test_a_resume_that_has_lost_state_fails_each_time_until_the_risk_is_accepted(tmp_path, ranks):
    script = stopped(tmp_path, HIDDEN, ranks)
    checkpoints = set(tmp_path.glob("saved/walk/*/manifest"))
    for _ in range(2):
        done = run(script, ranks=ranks)
        assert (done.status, DIFFERS in done.stderr, "pass strict=False" in done.stderr) == (1, True, True), done
        assert checkpoints <= set(tmp_path.glob("saved/walk/*/manifest"))
    done = run(script, ranks=ranks, strict=0)
    assert (done.status, DIFFERS in done.stderr) == (0, True), done


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("hosts", [{}, {"ranks_per_host": 1}])
def test_so_does_a_recovery_even_from_the_epoch_after_a_snapshot(tmp_path, hosts):
    script = scripts.write(tmp_path, PROGRAM.format(value=HIDDEN))
    done = run(script, faults="kill rank=1 epoch=7", **hosts)
    assert (done.status, DIFFERS in done.stderr) == (1, True), done
    assert DIFFERS in run(script, **hosts).stderr


LOOP = """
import ctypes
from taskgraph.core.engine.worker import rank_records
from taskgraph.loops.run import scheduler
libc = ctypes.CDLL(None)
libc.drand48.restype = ctypes.c_double
scheduler.SHORTEST_S, rank_records.PREFERRED_S = 0, 60  # many snapshots, however busy the machine is
scheduler.Scheduler.is_always_due = property(lambda self: True, lambda self, value: None)

def walk(comm):
    total = 0.0
    for step in comm.steps(16):
        total -= libc.drand48()
        comm.barrier()
    return total

tg.run(walk, tasks=2)
"""


@pytest.mark.parametrize("hosts", [{}, pytest.param({"ranks_per_host": 1}, marks=pytest.mark.soak)])
@pytest.mark.parametrize("step", [8, 9])  # at least one of them follows a snapshot
def test_so_does_a_recovery_of_tg_run_from_the_step_after_a_snapshot(tmp_path, step, hosts):
    done = scripts.run(scripts.write(tmp_path, LOOP), faults=f"kill rank=1 step={step}", **hosts)
    assert (done.status, "was repeated and gave different values for total" in done.stderr) == (1, True), done


HARMLESS = {
    "nothing": "self.ctx.rng.random()",
    "a clock": "time.perf_counter()",
    "entropy": "np.random.default_rng().random()",
    "a process id": "os.getpid()",
    "a changed file": "float(open('rate').read())",
    "the order of a set": "float(list(set(map(str, range(99999))))[0])",
    "a library's clock": "timeit.timeit(number=999)",
    "a new file": "float(os.path.exists('slow'))",
}


@pytest.mark.soak_except(0, 4)
@pytest.mark.parametrize("cause", HARMLESS)
def test_a_difference_with_another_cause_ends_nothing(tmp_path, cause):
    (tmp_path / "rate").write_text("1")
    script = stopped(tmp_path, HARMLESS[cause])
    assert list(tmp_path.glob("saved/walk/*/record-1"))
    (tmp_path / "rate").write_text("2"), (tmp_path / "slow").touch()
    done = run(script, ranks=None, **({"resume": "changed"} if cause == "a changed file" else {}))
    assert (done.status, "goes on at epoch" in done.stderr, "NOT PROTECTED" in done.stderr) == (0, True, False), done
    assert (DIFFERS in done.stderr) == (cause in ("a clock", "entropy", "the order of a set", "a new file")), done


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("ranks", [None, 2])
def test_a_stop_runs_no_further_epoch_if_that_could_not_be_undone(tmp_path, ranks):
    with closing(sqlite3.connect(tmp_path / "a.db")) as database:
        database.execute("CREATE TABLE t (n)")
    add = "self.ctx.task_id and sqlite3.connect('a.db', isolation_level=None).execute('INSERT INTO t VALUES (1)')"
    source = PROGRAM.format(value=1.0).replace("self.x += ins[0].get()", f"ins[0].get(), {add}")
    script = scripts.write(tmp_path, source)
    assert [run(script, env, ranks=ranks).status for env in ({"JOB_STOPS": ""}, {})] == [75, 0]
    with closing(sqlite3.connect(tmp_path / "a.db")) as database:
        assert database.execute("SELECT count(*) FROM t").fetchone() == (12,)


@pytest.mark.soak
def test_an_accepted_edit_drops_the_records(tmp_path):
    script = stopped(tmp_path, "1.0")
    script.write_text(script.read_text().replace("np.full(3, 1.0)", "np.full(3, 2.0)"))
    done = run(script, ranks=None, resume="changed")
    assert (done.status, "was repeated" in done.stderr) == (0, False), done
