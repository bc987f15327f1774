"""What only another process shows: a task moves there, and finds all that it had."""

from __future__ import annotations

import re
import sqlite3
import subprocess
import sys
import textwrap
from contextlib import closing

import pytest

ALL = """
    import functools
    import glob
    import logging
    import os
    import random
    import sqlite3
    import sys
    import threading
    import time

    import numpy as np

    import taskgraph as tg

    DATA, GENERATOR, START = np.random.default_rng().random(100), np.random.default_rng(), time.time()
    OF_THREAD = threading.local()
    OF_THREAD.steps = 0
    OUT = sys.stdout

    class Messages(logging.Handler):
        def __init__(self):
            super().__init__()
            self.texts = []

        def emit(self, record):
            self.texts.append(record.getMessage())

    @functools.cache
    def database(rank):
        found = sqlite3.connect(f"{rank}.db", check_same_thread=False)
        found.execute("CREATE TABLE IF NOT EXISTS steps (step INTEGER)")
        return found

    def insert(rank, step):
        with database(rank) as rows:
            rows.execute("INSERT INTO steps VALUES (?)", (step,))

    def has_log(comm):
        log = logging.getLogger(f"log of task {comm.rank}")
        log.setLevel(logging.INFO)
        log.propagate = False
        log.addHandler(Messages())
        for step in comm.steps(60):
            time.sleep(0.002)
            log.info("step %d", comm.allreduce(step))
        return len(log.handlers[0].texts), log.level, log.propagate

    def has_data_of_its_process(comm):
        first, start = DATA[0], START
        for step in comm.steps(60):
            time.sleep(0.002)
            comm.barrier()
            OF_THREAD.steps += 1
            GENERATOR.random()
        return bool(DATA[0] == first), START == start, OF_THREAD.steps

    def first_uses_the_generators_in_its_loop(comm):
        np.random.seed(3)
        numpy = python = None
        found = 0
        for step in comm.steps(60):
            time.sleep(0.002)
            if step == 0:
                numpy, python = np.random.mtrand._rand, random.random.__self__
            found += comm.allreduce(numpy.rand() * np.random.rand())
        return f"{found:.12f}", python is random.random.__self__

    def has_groups_that_end_at_different_times(comm):
        group = comm.Split(comm.rank % 2, comm.rank)
        total = 0
        for step in comm.steps(20 if comm.rank % 2 else 60):
            time.sleep(0.002)
            total += group.allreduce(1)
        return comm.allreduce(total)

    def writes_to_a_database(comm):
        for step in comm.steps(60):
            time.sleep(0.002)
            comm.on_commit(insert, comm.rank, comm.allreduce(step))
        return None

    def skips_what_is_done(comm):
        done = []
        for case in "abc":
            path = f"{case}{comm.rank}.npy"
            if not os.path.exists(path):
                total = 0
                for step in comm.steps(20):
                    time.sleep(0.002)
                    total += comm.allreduce(step)
                np.save(path, total)
                done.append(case)
        return "".join(done)

    def keeps_its_last_files(comm):
        os.makedirs(f"{comm.rank}", exist_ok=True)
        for step in comm.steps(60):
            time.sleep(0.002)
            comm.barrier()
            path = f"{comm.rank}/{step:02}"
            open(path, "w").close()
            for older in sorted(glob.glob(f"{comm.rank}/*"))[:-2]:
                os.remove(older)
            os.path.getsize(path)
        return sorted(os.listdir(f"{comm.rank}"))

    def keeps_only_its_best_file(comm):
        best = None
        for step in comm.steps(60):
            time.sleep(0.002)
            comm.barrier()
            if best:
                os.remove(best)
            best = f"best{comm.rank}-{step}"
            open(best, "w").close()
        return best

    def program(comm):
        print(comm.gather(globals()[sys.argv[1]](comm)), file=OUT if comm.rank == 0 else sys.stderr)

    tg.run(program, tasks=4, progress="off")
"""


FROM_THE_START = """
    import glob
    import os
    import taskgraph as tg

    def program(comm):
        name = f"run{comm.rank}-{len(glob.glob(f'run{comm.rank}-*'))}"
        os.mkdir(name)
        for step in comm.steps(5):
            comm.barrier()
        return name

    print(tg.run(program, tasks=3, progress="off"))
"""


RESUMES = """
    import os
    import time
    from pathlib import Path
    import taskgraph as tg

    def program(comm):
        total, start = eval(Path("last").read_text())
        for step in comm.steps(start, start + 10):
            total += comm.allreduce(1)
            time.sleep(0.02)
            if comm.rank == 0:
                Path("last").write_text(f"{total}, {step + 1}")
        return total, start

    print(tg.run(program, tasks=2, progress="off"))
"""


@pytest.mark.soak
def test_a_program_that_begins_anew_reads_its_own_restart_file_as_it_was(mpirun, tmp_path):
    (tmp_path / "last").write_text("20, 10")
    done = mpirun.run(RESUMES, ranks=2, ulfm=True, cwd=tmp_path, env={"TASKGRAPH_FAULTS": "kill rank=1 step=11"})
    assert "1 failure survived" in done.stderr, done
    assert "(40, 10)" in done.stdout, done


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("step", [0, 1])
def test_a_program_that_begins_anew_does_not_find_what_it_has_made(mpirun, tmp_path, step):
    env = {"TASKGRAPH_FAULTS": f"kill rank=1 step={step}"}
    done = mpirun.run(FROM_THE_START, ranks=3, ulfm=True, cwd=tmp_path, env=env)
    assert "lost, its process ended" in done.stderr, done
    assert "run0-0" in done.stdout, done


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(
    ("program", "found"),
    [
        ("has_log", "[(60, 20, False), (60, 20, False), (60, 20, False), (60, 20, False)]"),
        ("has_data_of_its_process", "[(True, True, 60), (True, True, 60), (True, True, 60), (True, True, 60)]"),
        ("first_uses_the_generators_in_its_loop", None),
        ("has_groups_that_end_at_different_times", "[320, 320, 320, 320]"),
        ("skips_what_is_done", "['abc', 'abc', 'abc', 'abc']"),
        ("keeps_only_its_best_file", "['best0-59', 'best1-59', 'best2-59', 'best3-59']"),
        ("keeps_its_last_files", "[['58', '59'], ['58', '59'], ['58', '59'], ['58', '59']]"),
    ],
)
def test_a_task_that_moves_to_another_process_finds_all_that_it_had(mpirun, tmp_path, program, found):
    if found is None:
        found = mpirun.run(ALL, ranks=3, cwd=tmp_path, args=[program]).stdout.strip()
    nth = " nth=2" if program == "skips_what_is_done" else ""
    env = {"TASKGRAPH_FAULTS": f"kill rank=1 step={15 if nth else 40}{nth}"}
    done = mpirun.run(ALL, ranks=3, ulfm=True, cwd=tmp_path, args=[program], env=env)
    assert "1 failure survived" in done.stderr, done
    assert found in done.stdout, done


def test_a_second_job_survives_the_rank_that_has_the_result_of_the_first(mpirun):
    program = """
        import time
        import numpy as np
        import taskgraph as tg

        def add(comm, steps):
            total = np.zeros(1)
            for step in comm.steps(steps):
                time.sleep(0.005)
                total += comm.allreduce(step)
            return [total]

        first = tg.run(add, args=(3,))
        if (second := tg.run(add, args=(60,), max_lost_s=0.1)) is not None:
            print(first, second)
    """
    done = mpirun.run(program, ranks=2, ulfm=True, env={"TASKGRAPH_FAULTS": "kill rank=0 step=50"})
    assert "1 failure survived" in done.stderr and done.stdout == "[array([6.])] [array([3540.])]\n", done


def test_a_task_that_moves_to_another_process_writes_each_row_of_its_database_once(mpirun, tmp_path):
    env = {"TASKGRAPH_FAULTS": "kill rank=1 step=40"}
    done = mpirun.run(ALL, ranks=3, ulfm=True, cwd=tmp_path, args=["writes_to_a_database"], env=env)
    assert done.status == 0 and "1 failure survived" in done.stderr, done
    for task in range(4):
        with closing(sqlite3.connect(tmp_path / f"{task}.db")) as database:
            rows = database.execute("SELECT step FROM steps ORDER BY rowid").fetchall()
        assert rows == [(4 * step,) for step in range(60)], (task, done)


IMPORTS_ALL = """
    import atexit, time
    from atexit import register
    from numpy import *
    import taskgraph as tg

    def program(comm):
        global rank
        rows, rank = [], comm.rank
        register(lambda: rank or print(len(rows), "rows"))
        atexit.unregister(atexit.register(lambda: print("never")))
        for step in comm.steps(array(60)):
            rows.append(comm.allreduce(sum(ones(3))))
            time.sleep(0.01)
            if rank == 0:
                atexit.register(print, end=".")

    tg.run(program, progress="off")
"""


@pytest.mark.soak
def test_a_script_may_import_all_of_numpy_and_report_at_its_exit(mpirun):
    env = {"TASKGRAPH_FAULTS": "kill rank=1 step=50", "PYTHONHASHSEED": "random"}
    done = mpirun.run(IMPORTS_ALL, ranks=2, ulfm=True, env=env)
    assert "1 failure survived" in done.stderr and done.stdout == 60 * "." + "60 rows\n", done


FARM = """
    import time
    import taskgraph as tg

    def program(comm):
        total = 0
        for job in comm.steps(300 + comm.size - 1 if comm.rank == 0 else None):
            if comm.rank == 0:
                comm.send(job if job < 300 else None, dest=comm.recv())
                continue
            comm.send(comm.rank, dest=0)
            if (number := comm.recv(source=0)) is None:
                break
            total += number
            time.sleep(0.02)
        return comm.allreduce(total)

    print(tg.run(program, tasks=4, progress="off") or "", end="")
"""


@pytest.mark.soak
def test_a_master_and_workers_that_ask_for_jobs_do_not_lose_their_progress(mpirun):
    done = mpirun.run(FARM, ranks=4, ulfm=True, env={"TASKGRAPH_FAULTS": "kill rank=0 step=280"})
    assert done.stdout == str(sum(range(300))), done
    assert int(re.search(r"goes back to step (\d+) with", done.stderr)[1]) > 0


READS = """
    from sys import argv, stdin
    import taskgraph as tg

    def program(comm):
        found = [input()]
        for step in comm.steps(3):
            found.append(eval(argv[1]))
        return found

    print(tg.run(program, progress="off", rehearse=1), input())
"""


@pytest.mark.soak_except(1)
@pytest.mark.parametrize("in_step", ["0", "input()", "next(stdin)"])
def test_standard_input_is_given_again_before_the_loop_and_refused_within_it(in_step):
    command = [sys.executable, "-c", textwrap.dedent(READS), in_step]
    done = subprocess.run(command, input="\n".join("abcdef"), capture_output=True, text=True, timeout=60)
    if in_step == "0":
        assert done.stdout == "['a', 0, 0, 0] b\n", done
    else:
        assert "the standard input cannot be read again after a failure" in done.stderr, done


ENDS_AT_ONCE = """
    import taskgraph as tg

    def program(comm):
        sums = []
        for step in comm.steps(3):
            sums.append(comm.allreduce(step))
        return sums

    if result := tg.run(program, tasks=2, backups=1, faults="kill rank=1 step=2+ phase=commit.received"):
        print(result)
"""


@pytest.mark.soak
def test_a_loop_that_has_ended_before_a_recovery_counts_as_protected(mpirun):
    done = mpirun.run(ENDS_AT_ONCE, ranks=3, ulfm=True, env={"TASKGRAPH_RANKS_PER_HOST": "1"})
    assert done.stdout == "[0, 2, 4]\n" and "1 failure survived" in done.stderr, done
    assert "NOT PROTECTED" not in done.stderr, done


@pytest.mark.soak
def test_a_rank_that_has_never_run_task_0_does_not_miss_its_loop(mpirun):
    program = ENDS_AT_ONCE.replace("tasks=2, backups=1", "tasks=3, backups=2").replace("rank=1", "rank=0")
    done = mpirun.run(program, ranks=4, ulfm=True, env={"TASKGRAPH_RANKS_PER_HOST": "1"})
    assert done.stdout == "[0, 3, 6]\n" and "1 failure survived" in done.stderr, done
    assert "NOT PROTECTED" not in done.stderr, done
