"""A loop program with checkpoints goes on where it was, also in its second loop, and on another number of processes."""

from __future__ import annotations

import csv
import gc
import itertools
import os
import re
import signal
import subprocess
import sys
import textwrap
import time
from types import SimpleNamespace

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.core.protocol.ending import STOPPED_EARLY
from tests.helpers.program_runs import end_program

STEPS = 30


class Interrupted(Exception):
    pass


def two_loops(comm, folder, rate=1.0):
    log, x = comm.open(folder / f"log{comm.rank}"), np.random.rand(1000)
    for step in comm.steps(STEPS):
        x += comm.allreduce(0.5 * rate)
        print("first", step, file=log)
        if x.sum() > 1000 * STEPS / 3:
            break
    noise = np.random.rand(1000)
    for step in comm.steps(STEPS):
        x += comm.allreduce(noise.mean())
        print("second", step, file=log)
        if step == 20 and (folder / "interrupt").exists():
            (folder / "interrupt").unlink()
            raise Interrupted
    return x.tobytes()


@pytest.mark.soak
def test_a_program_that_was_interrupted_goes_on(tmp_path):
    whole = tg.run(two_loops, args=(tmp_path,), tasks=2, progress="off")
    log = (tmp_path / "log1").read_text()
    kept = {"name": "two", "checkpoint": str(tmp_path / "kept"), "checkpoint_every": 1}
    (tmp_path / "interrupt").touch()
    with pytest.raises(Interrupted):
        tg.run(two_loops, args=(tmp_path,), tasks=2, progress="off", rehearse=1, **kept)
    assert (tmp_path / "log1").read_text() != log
    end_program()
    with pytest.raises(tg.UsageError, match=r"rate is 2.0 and was 1.0"):
        tg.run(two_loops, args=(tmp_path, 2.0), progress="off", **kept)
    assert tg.run(two_loops, args=(tmp_path,), progress="off", **kept) == whole, "on as many tasks as before"
    assert (tmp_path / "log1").read_text() == log


def add_rows(comm, folder):
    rows, total = csv.reader(open(folder / "rows.csv", newline="")), 0  # noqa: SIM115
    for step in comm.steps(6):
        total += int(next(rows)[0])
        if step == 4 and (folder / "interrupt").exists():
            raise Interrupted
    return total


@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_program_reads_on_in_a_file_that_was_copied_anew_before_it_resumed(tmp_path):
    options = {"args": (tmp_path,), "tasks": 1, "name": "rows", "checkpoint": tmp_path / "kept", "progress": "off"}
    (tmp_path / "rows.csv").write_text("1\n2\n3\n4\n5\n6\n")
    (tmp_path / "interrupt").touch()
    with pytest.raises(Interrupted):
        tg.run(add_rows, rehearse=1, checkpoint_every=1, **options)
    (tmp_path / "interrupt").unlink()
    os.utime(tmp_path / "rows.csv", (0, 0))
    assert tg.run(add_rows, resume="require", **options) == 21
    gc.collect()


def test_a_checkpoint_needs_a_name(tmp_path):
    with pytest.raises(tg.UsageError, match="checkpoint= needs name="):
        tg.run(two_loops, args=(tmp_path,), tasks=2, checkpoint=str(tmp_path))


def test_the_environment_may_give_the_name_and_the_number_of_tasks(tmp_path, monkeypatch):
    monkeypatch.setenv("TASKGRAPH_NAME", "other")
    monkeypatch.setenv("TASKGRAPH_NUM_TASKS", "3")
    kept = {"checkpoint": str(tmp_path), "progress": "off"}
    assert tg.run(lambda comm: comm.size, **kept) == 3
    assert tg.run(lambda comm: comm.size, name="mine", tasks=2, **kept) == 2, "an argument takes precedence"
    end_program()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["mine", "other"]


def test_arguments_that_do_not_fit_are_refused_before_the_job_starts(tmp_path):
    with pytest.raises(tg.UsageError, match=r"do not match two_loops\(comm, folder, rate=1.0\): missing .* 'folder'"):
        tg.run(two_loops, tasks=2)


def stops_at_10(comm, folder, number):
    x = 0.0
    for step in comm.steps(number()):
        x += comm.allreduce(step)
        if step == 10 and (folder / "interrupt").exists():
            (folder / "interrupt").unlink()
            os.kill(os.getpid(), signal.SIGUSR1)  # writes a checkpoint at the next step
    return x


def with_another_loop(comm, folder, number):
    x = 0.0
    for step in comm.steps(5):
        x += step
    for step in comm.steps(number()):
        x += comm.allreduce(step)
    return x


@pytest.mark.soak_except(0, 2, 3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "number", "found"),
    [
        (stops_at_10, 30, sum(range(30))),
        (stops_at_10, 50, sum(range(50))),
        (stops_at_10, 1, r"has 1 steps, but in the checkpoint it had 30 and was at step \d+"),
        (with_another_loop, 30, "the program is at loop 1 of 2 in .*, but the checkpoint was written at loop 1 of 1"),
    ],
)
def test_a_changed_program_goes_on_from_a_checkpoint_or_is_refused(tmp_path, program, number, found):
    kept = {"name": "sum", "checkpoint": str(tmp_path / "kept"), "checkpoint_every": 1, "progress": "off"}
    (tmp_path / "interrupt").touch()
    with pytest.raises(SystemExit, match=str(STOPPED_EARLY)):
        tg.run(stops_at_10, args=(tmp_path, lambda: 30), rehearse=1, **kept)
    kept["resume"] = "changed"
    if isinstance(found, int):
        assert tg.run(program, args=(tmp_path, lambda: number), **kept) == found
    else:
        with pytest.raises(tg.UsageError, match=found):
            tg.run(program, args=(tmp_path, lambda: number), **kept)


def interrupt(folder, step):
    if step == 10 and not (folder / "interrupted").exists():
        (folder / "interrupted").touch()
        raise Interrupted


def with_schedule(comm, folder, n, options):
    last, total = n - 1, 0
    weights = np.ones(n)
    for step in comm.steps(n):
        total += weights[step]
        interrupt(folder, step)
        if step == last:
            total *= options.factor
    return total, n, options.factor


def with_losses(comm, folder, n, options):
    losses = np.zeros(n)
    for step in comm.steps(n):
        losses[step] = step + 1  # the checkpoint may be that after the first step
        interrupt(folder, step)
    return losses.sum()


def counts(comm, folder, n, options):
    total, buffer, printed = 0, np.full(10, time.time()), time.time()  # `buffer` may come from np.empty
    for step in comm.steps(n):
        printed = max(printed, time.time())
        buffer[:] = options.factor
        total += buffer[0]
        interrupt(folder, step)
    return total


def counts_by_options(comm, folder, n, options):
    total = 0
    size = options.factor * n
    for step in comm.steps(size):
        total += 1
        interrupt(folder, step)
    return total


class Schedule:
    def __init__(self, last):
        self.last, self.at, self.began = last, 0, time.time()

    def step(self):
        self.at += 1


def with_object(comm, folder, n, options):
    schedule = Schedule(n)
    for step in comm.steps(n):
        schedule.step()
        interrupt(folder, step)
    return schedule.at, schedule.last


class Trainer:
    def __init__(self, options, n):
        self.settings, self.losses = {"n": n, "options": options}, []


def with_trainer(comm, folder, n, options):
    trainer = Trainer(options, n)
    for step in comm.steps(n):
        trainer.losses.append(step)
        interrupt(folder, step)
    return len(trainer.losses), trainer.settings["n"], trainer.settings["options"].factor


def with_shared_settings(comm, folder, n, options):
    settings = {"rate": float(options.factor)}
    reader, rates = SimpleNamespace(settings=settings, at=0.0), np.full(4, options.factor)
    first, decay, found = rates[:2], np.linspace(1, 0, n), []
    for _ in comm.steps(2):
        assert len(decay) == n
    for step in comm.steps(n):
        reader.at = step / 2
        interrupt(folder, step)
        if step >= 20:
            found.append((reader.settings["rate"], int(rates[0])))
            settings["rate"] = 0
            first[:] = 0
    return found[:2], len(decay)


@pytest.mark.soak_except(4, 7)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "inputs", "factor", "found"),
    [
        (with_shared_settings, {}, 3, ([(3.0, 3), (0, 0)], 30)),
        (with_object, {}, 2, (30, 30)),
        (with_schedule, {}, 3, (90, 30, 3)),
        (with_trainer, {}, 3, (30, 30, 3)),
        (with_losses, {}, 2, r"losses is changed by the loop, and its initial value was float64 \(20,\) but is now"),
        (counts, None, 2, 60),
        (counts_by_options, None, 3, 90),
        (
            counts,
            None,
            3,
            r"options.factor is 3 and was 2. It is kept. Continue it with resume='changed'",
        ),
        (with_schedule, None, 2, "n is 30 and was 20. It is kept"),
    ],
)
def test_a_program_may_go_on_with_more_steps_and_other_arguments(tmp_path, program, inputs, factor, found):
    options = {"name": "more", "checkpoint": str(tmp_path / "kept"), "checkpoint_every": 1, "progress": "off"}
    with pytest.raises(Interrupted):
        tg.run(program, args=(tmp_path, 20, SimpleNamespace(factor=2)), inputs=inputs, rehearse=1, **options)
    end_program()
    args = tmp_path, 30, SimpleNamespace(factor=factor)
    options["resume"] = "require" if inputs is None else "changed"
    if not isinstance(found, str):
        assert tg.run(program, args=args, inputs=inputs, rehearse=1, **options) == found, "also if it fails again"
        return
    with pytest.raises(tg.UsageError, match=found):
        tg.run(program, args=args, inputs=inputs, **options)
    if inputs is None:
        assert tg.run(program, args=args, **options | {"resume": "changed"}), "as the error says"


STOPPED = """
    import os, signal, sys, time
    from pathlib import Path
    import taskgraph as tg

    def note(path, step):
        with open(path, "a") as file:
            print(step, file=file)

    def sums(comm):
        x, log = 0.0, comm.open(f"log{comm.rank}")
        for step in comm.steps(600):
            x += comm.allreduce(step * 0.1)
            print(step, time.time(), file=log)
            comm.on_commit(note, f"calls{comm.rank}", step)
            time.sleep(0.002)
            if comm.rank == 1 and step == 300 and not Path("stopped").exists():
                Path("stopped").touch()
                os.kill(os.getpid(), signal.SIGTERM)
        return x, comm.size

    found = tg.run(sums, name="sums", checkpoint=str(Path("kept").resolve()), progress="off")
    if found:
        print(*found)
"""


@pytest.mark.soak
def test_under_mpi_a_signal_stops_the_program_at_the_next_step(mpirun, tmp_path):
    (script := tmp_path / "driver.py").write_text(textwrap.dedent(STOPPED))  # both runs need the same command
    stopped = mpirun.run(script, ranks=3, ulfm=True, cwd=tmp_path)
    assert stopped.status == 75, stopped
    again = mpirun.run(script, ranks=2, ulfm=True, cwd=tmp_path)
    assert again.stdout.split() == [str(sum(3 * (step * 0.1) for step in range(600))), "3"], again
    assert [line.split()[0] for line in (tmp_path / "log1").read_text().splitlines()] == [str(n) for n in range(600)]
    assert (tmp_path / "calls1").read_text().split() == [str(n) for n in range(600)]


@pytest.mark.soak
def test_in_one_process_a_signal_stops_the_program_at_the_next_step_too(tmp_path):
    (tmp_path / "driver.py").write_text(textwrap.dedent(STOPPED))
    first, again = [
        subprocess.run(
            [sys.executable, "driver.py"],
            cwd=tmp_path,
            env={**os.environ, "TASKGRAPH_NUM_TASKS": "2"},
            capture_output=True,
            text=True,
            timeout=60,
        )
        for _ in range(2)
    ]
    assert first.returncode == 75, first
    assert re.search(
        r"rank 0 was asked to stop the job: it received SIGTERM; the checkpoint is complete", first.stderr
    ), first
    assert again.stdout.split() == [str(sum(2 * (step * 0.1) for step in range(600))), "2"], again
    lines = [line.split() for line in (tmp_path / "log1").read_text().splitlines()]
    assert [int(step) for step, _ in lines] == list(range(600))
    assert (tmp_path / "calls1").read_text().split() == [str(n) for n in range(600)]
    times = [float(time) for _, time in lines]
    pauses = [after - before for before, after in itertools.pairwise(times)]
    assert 300 <= pauses.index(max(pauses)) < 350, "the second run begins where the first one has stopped"


SCAN = """
    import os, signal, sys
    from pathlib import Path
    import taskgraph as tg

    def sums(comm, factor):
        x = 0
        for step in comm.steps(40):
            x += factor
            if factor == 1000 and step == 20 and not Path("stopped").exists():
                Path("stopped").touch()
                os.kill(os.getpid(), signal.SIGTERM)
        return x

    for factor in 1, 1000:
        print(tg.run(lambda comm: sums(comm, factor), tasks=2, name="scan", checkpoint="kept", rehearse=1))
"""


@pytest.mark.soak
def test_jobs_of_a_program_with_the_same_name_resume_from_their_own_checkpoints(tmp_path):
    (tmp_path / "driver.py").write_text(textwrap.dedent(SCAN))
    command = [sys.executable, "driver.py"]
    first, again = [subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60) for _ in range(2)]
    assert (first.returncode, first.stdout.split()) == (75, ["40"]), first
    assert (again.returncode, again.stdout.split()) == (0, ["40", "40000"]), again
    assert "goes on from checkpoint" in again.stderr
