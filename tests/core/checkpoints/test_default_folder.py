"""A script without ``checkpoint=`` keeps its work, and leaves nothing behind once it has succeeded."""

import shutil
import stat
import time
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from taskgraph.config import Config
from taskgraph.core.checkpoints.default_folder import FOLDER, DefaultFolder, FolderEntry
from taskgraph.errors import CheckpointError
from tests.helpers import scripts

# The words in the file `plan` say what happens in step 10. They are no variables, which would be part of the command.
HEAD = """\
import os, signal, sys, time
import taskgraph as tg
from taskgraph.core.checkpoints import default_folder, schedule
from taskgraph.core.system.origin import own_work

def planned(word):
    with own_work():
        return word in os.readlink("../plan").split()

if planned("long"):
    default_folder.SHORT_SCRIPT_S = schedule.FIRST_S = 0.0
TRIAL = int(os.environ.get("TRIAL", 0))

def work(step, is_first=True):
    if is_first and step == 0:
        print("from the beginning", flush=True)
    if is_first and step == 10:
        print("half way", flush=True)
        if planned("stop"):
            os.kill(os.getpid(), signal.SIGUSR1)
        if planned("raise"):
            raise ValueError("planned")
        while planned("wait"):
            time.sleep(0.02)
    time.sleep(0.1 if step > 10 and planned("stop") else 0.02)
    return step + TRIAL
"""
GRAPH = """
class Part(tg.Task):
    def init(self, framework):
        self.total = 0

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.total += work(self.ctx.epoch, self.ctx.task_id == 0)

    def exit(self):
        return self.total

def main():
    job = tg.Job("parts", num_tasks=2, epochs=30)
    job.set_task_builder(lambda task_id: Part())
    status = job.start()
    if job.is_main and not status:
        print("total", job.results[0], flush=True)
    elif planned("others-fail"):
        time.sleep(1)
        return 3
    return status or planned("fail")

sys.exit(main())
"""
RUN = """
def add(comm):
    total = 0
    for step in comm.steps(30):
        total += work(step, comm.rank == 0)
        comm.Barrier()
    if comm.rank == 0:
        print("total", total, flush=True)

tg.run(add, tasks=2)
"""
STEPS = """
is_first, total = os.environ.get("OMPI_COMM_WORLD_RANK", "0") == "0", 0
if is_first:
    open("rows", "w").close()
for step in tg.steps(30):
    total += work(step, is_first)
    if is_first:
        with open("rows", "a") as rows:
            print(step, file=rows)
if is_first:
    assert open("rows").read().split() == list(map(str, range(30)))
    os.remove("rows")
    print("total", total, flush=True)
"""
POOL = """
def main(pool):
    print("total", sum(pool.submit(work, step).result() for step in range(30)), flush=True)

if __name__ == "__main__":
    tg.pool(main)
"""
KINDS = {"graph": GRAPH, "run": RUN, "steps": STEPS, "pool": POOL}


class Study:
    def __init__(self, home, source):
        self.home, self.script = home / "work", home / "work" / "study.py"
        self.home.mkdir()
        self.script.write_text(HEAD + source)

    def plan(self, words):
        (draft := self.home.parent / "draft").symlink_to(words or "nothing")
        draft.replace(self.home.parent / "plan")

    def run(self, plan="", *, ranks=None, **options):
        self.plan(plan)
        return scripts.run(self.script, ranks=ranks, **options)

    @property
    def left(self):
        return sorted({path.name for path in self.home.iterdir()} - {"study.py", "rows"})


def goes_on(done, total=435):
    return done.status == 0 and f"total {total}" in done.stdout and "from the beginning" not in done.stdout


@pytest.mark.soak_except(0, 1, 2, 3)
@pytest.mark.parametrize(("kind", "ranks"), [("graph", None), ("graph", 2), ("run", None), ("pool", None), ("run", 2)])
def test_a_short_script_does_not_touch_its_directory(tmp_path, kind, ranks):
    study = Study(tmp_path, KINDS[kind])
    before = study.home.stat().st_mtime_ns
    assert "total 435" in study.run(ranks=ranks).stdout
    assert study.run("raise", ranks=ranks).status == 1
    assert study.home.stat().st_mtime_ns == before


def test_a_short_loop_that_fails_leaves_no_journal(tmp_path):
    study = Study(tmp_path, STEPS)
    assert (study.run("raise").status, study.left) == (1, [])


@pytest.mark.parametrize(
    ("kind", "ranks"), [("graph", None), ("graph", 2), ("run", 2), ("steps", None), ("steps", 2), ("pool", None)]
)
def test_a_stopped_script_goes_on_and_then_leaves_nothing(tmp_path, kind, ranks):
    study = Study(tmp_path, KINDS[kind])
    assert (stopped := study.run("stop", ranks=ranks)).status == 75, stopped
    assert (study.home / FOLDER / ".gitignore").read_text() == "*\n"
    assert stat.S_IMODE((study.home / FOLDER).stat().st_mode) == 0o700
    assert goes_on(done := study.run(ranks=ranks)), done
    assert study.left == []


@pytest.mark.parametrize("ranks", [None, 2])
def test_a_long_script_keeps_its_work_through_an_error(tmp_path, ranks):
    study = Study(tmp_path, GRAPH)
    assert study.run("long raise", ranks=ranks).status == 1
    assert goes_on(done := study.run("long", ranks=ranks)), done
    assert study.left == []


@pytest.mark.parametrize(("plan", "ranks"), [("fail", None), ("others-fail", 2)])
def test_a_finished_job_stays_if_any_rank_fails_afterwards(tmp_path, plan, ranks):
    study = Study(tmp_path, GRAPH)
    assert study.run(f"long {plan}", ranks=ranks).status
    assert goes_on(done := study.run(resume="require")), done
    assert study.left == []


def test_without_options_a_job_survives_a_lost_host_and_leaves_nothing(tmp_path):
    study = Study(tmp_path, GRAPH)
    done = study.run(ranks=2, ranks_per_host=1, faults="kill-host host=1 epoch=20")
    assert (done.status, done.stdout.count("from the beginning"), study.left) == (0, 1, []), done
    assert "total 435" in done.stdout


def test_a_job_goes_on_although_it_depends_on_an_unseeded_one_that_was_not_saved(tmp_path):
    first = """
import random

class Draw(tg.Task):
    def init(self, framework):
        self.drawn = random.randrange(10**9)

    def set_epoch(self, ctx, epoch):
        pass

    def exit(self):
        return self.drawn

draw = tg.Job("draw", num_tasks=1, epochs=1)
draw.set_task_builder(lambda task_id: Draw())
draw.start()
print(TRIAL := draw.results[0])
"""
    study = Study(tmp_path, first + GRAPH)
    drawn = int(study.run("stop").stdout.split()[0])
    assert goes_on(done := study.run(), 435 + 30 * drawn), done
    assert int(study.run().stdout.split()[0]) != drawn


def test_require_passes_over_a_job_that_was_too_short_to_be_saved(tmp_path):
    assert Study(tmp_path, GRAPH).run(resume="require").status == 0


def test_checkpoints_can_be_turned_off(tmp_path):
    study = Study(tmp_path, GRAPH.replace("epochs=30", "epochs=30, checkpoint=False"))
    assert (study.run("long raise").status, study.left) == (1, [])
    assert Config.from_env({"TASKGRAPH_CHECKPOINT": "off"}, name="a", num_tasks=1).checkpoint is None
    assert Config.from_env({"TASKGRAPH_CHECKPOINT": "0"}, name="a", num_tasks=1).checkpoint == "0"


def test_each_trial_finds_its_own_work_whatever_has_run_in_between(tmp_path):
    study = Study(tmp_path, GRAPH)
    trials = [{"TRIAL": "1"}, {"TRIAL": "2"}, {"TRIAL": "2", "SLURM_ARRAY_TASK_ID": "5"}]
    assert [study.run("stop", env=env).status for env in trials] == [75] * 3
    assert "from the beginning" in study.run().stdout
    assert "could continue several jobs" in study.run(resume="changed").stderr
    assert all(goes_on(study.run(env=env), 435 + 30 * int(env["TRIAL"])) for env in trials)
    assert study.left == []


def test_equal_commands_at_the_same_time_have_entries_of_their_own(tmp_path):
    study = Study(tmp_path, GRAPH)

    def side_by_side(plan, is_ready, then):
        study.plan(plan)
        with ExitStack() as stack:
            jobs = [stack.enter_context(scripts.start(study.script, ranks=None)) for _ in range(2)]
            until = time.monotonic() + scripts.LIMIT_S
            while not all(map(is_ready, jobs)) and time.monotonic() < until:
                time.sleep(0.02)
            study.plan(then)
            return [job.finish(scripts.LIMIT_S) for job in jobs]

    failed = side_by_side("long raise", lambda job: job.wait(0.01), "")
    assert [done.status for done in failed] == [1, 1]
    assert len(list(study.home.glob(f"{FOLDER}/study-*"))) == 2
    resumed = side_by_side("wait", lambda job: "half way" in job.stdout or job.wait(0.01), "")
    assert all(map(goes_on, resumed)), resumed
    assert study.left == []


@pytest.mark.parametrize("ranks", [None, 2])
def test_without_a_place_to_write_only_a_batch_job_stops(tmp_path, ranks):
    study = Study(tmp_path, GRAPH)
    (study.home / FOLDER).touch()
    done = study.run("long", ranks=ranks)
    assert (done.status, done.stderr.count("NO CHECKPOINT")) == (0, 1), done
    for plan in "long", "stop":
        done = study.run(plan, ranks=ranks, env={"LSB_JOBID": "7"})
        assert done.status == 1, done
        assert "total" not in done.stdout
        assert "Pass checkpoint=" in done.stderr


def test_the_folder_takes_at_most_half_of_the_free_space(tmp_path, monkeypatch):
    default = DefaultFolder()
    default.entry = FolderEntry(tmp_path / "entry", "", "", "")
    (tmp_path / "of another run").write_bytes(bytes(1000))
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=1000))
    default.require_room(), default.require_room(500)
    with pytest.raises(CheckpointError, match="half of the free space"):
        default.require_room(501)
    (tmp_path / "more").write_bytes(bytes(2))
    with pytest.raises(CheckpointError, match="half of the free space"):
        default.require_room()


REPORTS = {
    "quota": "Disk quotas for user me (uid 7): \n     Filesystem  blocks   quota   limit   grace   files\n"
    "          /home      96     100     200               3\n",
    "lfs": "/a/long/path/on/lustre\n                     96       0     100       -       3       0       0       -\n",
}


@pytest.mark.parametrize("tool", REPORTS)
def test_the_folder_takes_at_most_half_of_the_quota(tmp_path, monkeypatch, tool):
    (tmp_path / "report").write_text(REPORTS[tool])
    (tmp_path / tool).write_text(f"#!/bin/sh\n/bin/cat {tmp_path}/report\n")
    (tmp_path / tool).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    default = DefaultFolder()
    default.entry = FolderEntry(tmp_path / "folder" / "entry", "", "", "")
    default.entry.path.mkdir(parents=True)
    (default.entry.path / "state").write_bytes(bytes(4096))
    default.require_room()
    (default.entry.path / "more").write_bytes(bytes(2))
    with pytest.raises(CheckpointError, match="half of the free space or quota"):
        default.require_room()
