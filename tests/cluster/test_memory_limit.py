"""Jobs in a real cgroup with a memory limit, as Slurm and containers make one."""

from __future__ import annotations

import os
import re
import time
import uuid
from pathlib import Path

import pytest

from tests.helpers.scripts import run, write

ENOUGH, TOO_LITTLE = 3200, 1700
"""In MiB. Two tasks have 300 each, and two or three snapshots of that. The processes need about 400."""

BODY = """
import os, signal
def main(comm, steps):
    u = np.full(300 << 17, 1.0)
    for step in (steps or comm.steps)(6):
        os.write(1, b"a step\\n")
        {}
        if step == 2 and "STOP" in os.environ:
            os.kill(os.getpid(), signal.SIGUSR1)
        time.sleep(0.3)  # so that a signal arrives, and a slot gets its pages, before the loop ends
        comm.Barrier()
    return u[-1]
"""
CALLS = {"tg.steps": "main(comm, tg.steps)", "tg.run": "tg.run(main, (None,), tasks=2, name='large')"}
REFUSAL = r"takes 300 MiB\. This host needs .* of the job's memory are left: ask for more \(sbatch --mem"


class Group:
    def __init__(self, path):
        self.path = path

    def run(self, script, mib, **options):
        (self.path / "memory.limit_in_bytes").write_text(str(mib << 20))
        enter = "sh", "-c", 'echo $$ > "$0" && exec "$@"', str(self.path / "cgroup.procs")
        done = run(script, within=enter, **options)
        assert "oom_kill 0" in (self.path / "memory.oom_control").read_text(), done
        return done


@pytest.fixture
def group():
    own = re.search(r"^\d+:memory:(.*)", Path("/proc/self/cgroup").read_text(), re.MULTILINE)
    if os.geteuid() != 0 or own is None:
        pytest.skip("this needs root and cgroup v1")
    path = Path(f"/sys/fs/cgroup/memory{own[1]}") / f"taskgraph-test-{uuid.uuid4().hex}"
    path.mkdir()
    yield Group(path)
    deadline = time.monotonic() + 30
    while (path / "cgroup.procs").read_text() and time.monotonic() < deadline:
        time.sleep(0.1)
    path.rmdir()


@pytest.mark.parametrize("kind", CALLS)
def test_a_job_runs_within_its_limit_or_is_refused_before_its_first_step(group, tmp_path, kind):
    script = write(tmp_path, BODY.format("u += 1") + CALLS[kind])
    refused = group.run(script, TOO_LITTLE)
    assert refused.status == 1, refused
    assert refused.stdout.count("a step") <= (kind == "tg.run")  # the task that comes first finds room
    assert re.search(REFUSAL, refused.stderr), refused
    assert "checkpoint=False" in refused.stderr
    done = group.run(script, 2400, checkpoint="off")
    assert (done.status, done.stdout) == (0, "a step\n" * 12), done


@pytest.mark.parametrize("kind", CALLS)
def test_a_resume_with_too_little_memory_is_refused_and_keeps_its_checkpoint(group, tmp_path, kind):
    script, place = write(tmp_path, BODY.format("u += 1") + CALLS[kind]), tmp_path / "checkpoints"
    stopped = group.run(script, ENOUGH, checkpoint=place, env={"STOP": ""})
    assert stopped.status == 75, stopped
    for mib in (TOO_LITTLE, 1300):
        refused = group.run(script, mib, checkpoint=place, env={"STOP": ""})
        assert (refused.status, refused.stdout) == (1, ""), refused
        assert re.search(REFUSAL, refused.stderr), refused
    done = group.run(script, ENOUGH, checkpoint=place, env={"STOP": ""})
    assert done.status == 0, done
    assert 0 < done.stdout.count("a step") <= 6


@pytest.mark.parametrize("kind", CALLS)
def test_a_loop_on_disk_needs_twice_its_state_and_is_refused_with_less(group, tmp_path, kind):
    script = write(tmp_path, BODY.format("u += 1") + CALLS[kind])
    on_disk = {"checkpoint": tmp_path / "checkpoints", "snapshots": "disk"}
    env = {"STOP": ""}
    for status in 75, 0:  # at the start, and at a resume
        refused = group.run(script, 1200, env=env, **on_disk)
        assert refused.status == 1 and re.search(REFUSAL, refused.stderr), refused
        done = group.run(script, TOO_LITTLE, env=env, **on_disk)
        assert done.status == status, done


def test_an_array_that_may_change_is_refused_once_it_has(group, tmp_path):
    source = BODY.format("if 'CHANGES' in os.environ: u += 1") + CALLS["tg.run"]
    done = group.run(write(tmp_path, source), TOO_LITTLE)
    assert done.status == 0, done
    assert "the job will fail if its loop changes all its large arrays" in done.stderr
    refused = group.run(write(tmp_path, source), TOO_LITTLE, env={"CHANGES": ""})
    assert refused.status == 1, refused
    assert refused.stdout.count("a step") <= 4
    assert re.search(REFUSAL, refused.stderr.partition("its large arrays")[2].partition("\n")[2]), refused


def test_a_kill_for_lack_of_memory_is_named(group, tmp_path):
    (group.path / "memory.limit_in_bytes").write_text(str(700 << 20))
    enter = "sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group.path / "cgroup.procs")
    script = write(tmp_path, "for step in tg.steps(3):\n    np.ones(step << 27).sum()")
    done = run(script, within=enter, ranks=1)
    assert done.status != 0, done
    assert "probably by the kernel for lack of memory" in done.stderr, done
