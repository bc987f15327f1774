"""No directory of a job is listed by every rank. With ``-s``, the test prints how many ranks have listed each."""

import re
import textwrap
from collections import defaultdict

import pytest

from tests.helpers.scripts import files_in, run, write

RANKS = 6
"""More than the first rank, the journal's leader, and the ranks that happen to be the first with a question."""
HEAD = """
    import os, signal, sys, time

    def introduce():
        rank = os.environ.get("PMIX_RANK") or os.environ["PMI_RANK"]
        os.write(1, f"rank {rank} is process {os.getpid()}\\n".encode())

    introduce()
    os.register_at_fork(after_in_child=introduce)
    import numpy as np
    import taskgraph as tg

    def work(rank, step):
        if (rank, step) == (0, 1) and "JOB_STOPS" in os.environ:
            os.kill(os.getpid(), signal.SIGUSR1)
        time.sleep(0.2 if "JOB_STOPS" in os.environ else 0)

    options = dict(name="job", resume=os.environ.get("JOB_RESUME", "auto"))
"""
PROGRAMS = {
    "steps": """
        from mpi4py import MPI

        rank = MPI.COMM_WORLD.rank
        tg.resuming(**options)
        with open("input") as file:
            title = file.read()
        with open(f"header{rank}", "w") as file:
            print(title, file=file)
        for step in tg.steps(20, **options):
            with open(f"rows{rank}", "a") as file:
                print(step, file=file)
            work(rank, step)
    """,
    "run": """
        def main(comm):
            for step in comm.steps(20):
                with comm.open(f"rows{comm.rank}", "a") as file:
                    print(step, file=file)
                work(comm.rank, step)
                comm.Barrier()

        tg.run(main, **options)
    """,
    "graph": f"""
        class Counter(tg.Task):
            def init(self, framework):
                self.id, self.count = framework.task_id, framework.protect("count", np.zeros(3))

            def set_epoch(self, ctx, epoch):
                ctx.compose(self.step)

            def step(self, ins, outs):
                self.count += 1
                work(self.id, self.ctx.epoch)

        job = tg.Job(num_tasks={RANKS}, epochs=20, protect_every=1, **options)
        job.set_task_builder(lambda task_id: Counter())
        sys.exit(job.start())
    """,
}
LAUNCHES = {
    "first run": ({"JOB_STOPS": ""}, 75),
    "resume": ({}, 0),
    "finished and kept": ({"JOB_RESUME": "idempotent"}, 0),
    "finished and replaced": ({}, 0),
}


@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", PROGRAMS)
def test_no_directory_of_a_job_is_listed_by_every_rank(mount, tmp_path, kind):
    stand_in = mount()
    (place,) = stand_in.hosts
    script = tmp_path / "script.py"  # not on the stand-in, since each rank lists the directories of `sys.path`
    script.write_text(textwrap.dedent(HEAD) + textwrap.dedent(PROGRAMS[kind]))
    (place / "input").write_text("title")
    counts = {}
    for launch, (env, status) in LAUNCHES.items():
        done = run(script, ranks=RANKS, cwd=place, env=env, checkpoint="saved", ranks_per_host=RANKS // 2)
        assert done.status == status, done
        rank_of = {int(pid): rank for rank, pid in re.findall(r"rank (\d+) is process (\d+)", done.stdout)}
        assert len(set(rank_of.values())) == RANKS, done
        listers = defaultdict(set)
        for call in stand_in.take_calls():
            if call.kind == "list" and call.process in rank_of:
                listers[call.path].add(rank_of[call.process])
        assert "/saved/job" in listers
        print(f"{kind}, {launch}:", of_launch := {path: len(ranks) for path, ranks in listers.items()})
        counts |= {(launch, path): count for path, count in of_launch.items()}
    assert not {where: count for where, count in counts.items() if count == RANKS}
    if kind == "steps":
        rows = [(place / f"rows{rank}").read_text().split() for rank in range(RANKS)]
        assert rows == [2 * [str(step) for step in range(20)]] * RANKS


@pytest.mark.soak
def test_a_job_without_checkpoints_leaves_no_journal_after_a_relaunch(mount):
    (place,) = mount().hosts
    source = """
        for step in tg.steps(4):
            with open(f"rows{comm.rank}", "a") as file:
                print(step, file=file)
            if step == 2:
                die_once()
    """
    done = run(write(place, source), ranks=3)
    assert done.status == 0 and "goes on at" in done.stderr, done
    assert files_in(place) == {f"rows{rank}": b"0\n1\n2\n3\n" for rank in range(3)}
    assert not list(place.glob(".taskgraph-outputs/of-*"))


ON_OWN_DISKS = """
    import os

    os.chdir("disk" + (os.environ.get("PMIX_RANK") or os.environ["PMI_RANK"]))
    import taskgraph as tg

    for step in tg.steps(3):
        with open("rows", "a") as file:
            print(step, file=file)
"""


@pytest.mark.soak
def test_a_rank_clears_the_old_journal_on_a_disk_that_the_first_rank_does_not_see(tmp_path):
    (script := tmp_path / "script.py").write_text(textwrap.dedent(ON_OWN_DISKS))
    disks = [tmp_path / "disk0", tmp_path / "disk1"]
    for disk in disks:
        disk.mkdir()
    for _ in range(2):
        done = run(script, checkpoint=tmp_path / "saved")
        assert done.status == 0, done
        assert [len(list(disk.glob(".taskgraph-outputs/of-*/*"))) for disk in disks] == [1, 1]
