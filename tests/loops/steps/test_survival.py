"""A script with `tg.steps` survives deaths, and prints and writes what it does with `range`."""

from __future__ import annotations

import re

import pytest

from tests.helpers.scripts import files_in, reference, run, survives, twin, write

SUMS = """
    u, total = np.arange(2000.0) + comm.rank, np.empty(2000)
    for step in tg.steps(12):
        comm.Allreduce(u, total)
        u = np.sin(total) + step
    say(comm.gather(u.sum()), step)
"""


@pytest.mark.soak
def test_a_script_without_functions_keeps_its_variables_files_and_calls(tmp_path):
    (tmp_path / "plain").mkdir(), (tmp_path / "protected").mkdir()
    for name in ("plain", "protected"):
        (tmp_path / name / "model.py").write_text("count = 0\ndef tick():\n    global count\n    count += 1\n")
    source = """
        import csv, logging, random
        import model

        class Stats:
            calls = 0

        def remember(value):
            global last
            Stats.calls += 1
            history.append(last := value)

        def append(line):
            with open("calls.txt", "a") as file:
                file.write(line)

        np.random.seed(comm.rank), random.seed(comm.rank)
        row = comm.Split(0, -comm.rank)
        pair = MPI.DOUBLE.Create_contiguous(2).Commit()
        u, new, history = np.zeros(1 << 18), np.zeros(1 << 18), []
        inner = u[1:-1]
        logging.basicConfig(filename=f"{comm.rank}.log", filemode="w", format="%(message)s")
        table = csv.writer(held := open(f"{comm.rank}.csv", "w"))
        with open(f"{comm.rank}.txt", "w") as file:
            file.write("head\\n")
        for step in tg.steps(2, 12):
            request = row.Iallreduce(mine := u + np.random.random(), new)
            request.Wait()
            row.Bcast([new, 1, pair])
            u, new = new, u
            inner += random.random()
            remember(float(u[5]))
            model.tick()
            table.writerow([step, last])
            logging.warning("step %d", step)
            with open(f"{comm.rank}.txt", "a") as file:
                file.write(f"{step}\\n")
            if comm.rank == 0:
                tg.on_commit(append, f"{step}\\n")
            held.flush()
            if step in (5, 9):
                die_once(step, rank=step // 9)
        say(comm.gather((history, last, Stats.calls, model.count)), comm.rank or open("calls.txt").read())
        MPI.Finalize()
    """
    survives(tmp_path, source, "step 3", "step 7")


@pytest.mark.soak
def test_loops_follow_each_other_and_lie_within_each_other(tmp_path):
    source = """
        class Solver:
            def __init__(self):
                self.rng, self.x = np.random.default_rng(comm.rank), 0.0

            def batches(self):
                yield from self.rng.permutation(4)

            def relax(self, epoch):
                for batch in tg.steps(self.batches()):
                    self.x = comm.allreduce(self.x / 3 + batch * self.rng.random())
                    self.seen += 1
                    if (epoch, self.seen) == (2, 3):
                        die_once("inner")

        def main():
            solver, residual = Solver(), 1.0
            for _ in tg.steps():
                residual /= 2
                if residual < 0.01:
                    break
            for epoch in tg.steps(4):
                solver.seen = 0
                for _ in tg.steps(2):
                    solver.x += residual
                solver.relax(epoch)
            die_once("behind")
            say(comm.gather(solver.x), residual)

        main()
    """
    survives(tmp_path, source, "epoch 2, batch 2", "the end of its loop")


@pytest.mark.soak
def test_a_loop_that_was_left_by_return_runs_again_and_a_length_is_only_a_hint(tmp_path):
    source = """
        class Batches:
            def __len__(self):
                return 2

            def __iter__(self):
                return iter(range(5))

        def warm_up(x):
            for outer in tg.steps(9):
                for inner in tg.steps(2):
                    x += comm.allreduce(inner)
                if outer == 2:
                    return x

        x = warm_up(1)
        for batch in tg.steps(Batches()):
            x = 2 * x + comm.allreduce(batch)
            if batch == 1:
                die_once()
        say(x)
    """
    survives(tmp_path, source, "step 1")


def test_the_snapshots_of_a_lost_host_come_from_its_backup(tmp_path):
    options = {"ranks": 4, "ranks_per_host": 2, "backups": 1, "lease_s": 2, "faults": "kill-host rank=2 step=7"}
    survives(tmp_path, SUMS, "step 7", **options)


@pytest.mark.soak
def test_it_survives_without_ulfm(tmp_path):
    survives(tmp_path, SUMS, "step 7", flags=["--no-ulfm"], faults="kill rank=0 step=7")


@pytest.mark.soak
def test_with_keep_only_these_objects_and_the_numbers_are_saved(tmp_path):
    source = """
        import socket

        class Solver:
            def __init__(self):
                self.state, self.link = np.ones(5), socket.socket()

        solver, u, other, time_ = Solver(), np.zeros(5), np.zeros(5), 0.0
        for step in tg.steps(8, keep=[u, solver.state]):
            other[:] = u + comm.allreduce(solver.state) + (solver.link.fileno() < 0)
            u, other = other, u
            solver.state = solver.state + u
            time_ += 0.1
            if step == 5:
                die_once()
        say(u, solver.state, time_)
        solver.link.close()
    """
    survives(tmp_path, source, "step 5")


@pytest.mark.soak
def test_the_saved_values_count_unless_they_are_scratch(tmp_path):
    source = """
        weights, pid, own = np.random.random(1 << 18), os.getpid(), os.getpid()
        say("resuming", tg.resuming(), weights.sum())
        for step in tg.steps(4, scratch=["own"]):
            if step == 2:
                die_once()
        say(weights.sum(), pid == os.getpid(), own == os.getpid())
    """
    done = run(write(tmp_path, source))
    first, second, last = (line.split() for line in done.stdout.splitlines())
    assert (first[1], second[1], last) == ("False", "True", [first[2], "False", "True"])
    assert re.search(r"the saved values take precedence: pid is \d+, not \d+\. To use a new value", done.stderr)


@pytest.mark.soak
def test_restart_code_of_the_program_does_not_move_the_start_of_its_loop(tmp_path):
    source = """
        first, seen = int(np.loadtxt("own.txt")) if os.path.exists("own.txt") else 0, []
        comm.Barrier()
        for step in tg.steps(first, 10):
            seen.append(comm.allreduce(step))
            if step % 4 == 0 and comm.rank == 0:
                np.savetxt("own.txt", [step + 1])
            if step == 6:
                die_once()
        say(seen)
    """
    survives(tmp_path, source, "step 6")


@pytest.mark.soak
def test_an_active_request_puts_the_boundary_off(tmp_path):
    source = """
        mine, total, request = np.ones(1), np.zeros(1), MPI.REQUEST_NULL
        for step in tg.steps(8):
            request.Wait()
            mine += total
            if step in (3, 4):
                request = comm.Iallreduce(mine, total)
            if step == 5:
                die_once()
        say(mine)
    """
    done = survives(tmp_path, source, "step 3")
    assert re.search(r"cannot be saved now.*request is .* a message is still in flight", done.stderr)


@pytest.mark.soak
@pytest.mark.parametrize("phase", ["commit.exiting", "snapshot.complete"])
def test_a_death_within_the_engine_is_survived(tmp_path, phase):
    step = "" if phase == "commit.exiting" else "step=5"
    printed, _ = reference(tmp_path / "plain", SUMS)
    done = run(write(tmp_path, SUMS), faults=f"kill rank=1 {step or 'step=11'} phase={phase}")
    assert (done.status, done.stdout) == (0, printed), done
    assert "fault injected" in done.stderr


@pytest.mark.essential
def test_with_the_default_pacing_a_script_goes_on_at_an_earlier_boundary(tmp_path):
    source = """
        u, total = np.arange(2000.0) + comm.rank, np.empty(2000)
        with open(f"{comm.rank}.txt", "w") as log:
            for step in tg.steps(600):
                comm.Allreduce(u, total)
                u = np.sin(total) + step
                print(step, u[0], file=log)
                if step == 500:
                    die_once()
        say(comm.gather(u.sum()))
    """
    plain = twin(tmp_path / "plain", source)
    done = run(write(tmp_path / "protected", source), env={"PACED": ""})
    assert (done.status, done.stdout) == (0, plain.stdout), (done, plain)
    (step,) = re.findall(r"goes on at step (\d+)", done.stderr)
    assert int(step) <= 500  # which one depends on the speed of the machine
    assert files_in(tmp_path / "protected") == files_in(tmp_path / "plain")


@pytest.mark.soak
@pytest.mark.parametrize(("ending", "status"), [("die_once(rank=0)", 0), ("comm.rank or sys.exit(9)", 9)])
@pytest.mark.parametrize("job", ["for step in tg.steps(3): pass", "graph.start()"], ids=["loop", "graph"])
def test_a_kill_after_the_job_is_told_from_an_exit_with_the_number_of_its_signal(tmp_path, job, ending, status):
    """The keeper reports a death after a loop. After a graph, only the status of the launcher shows it."""
    source = f"""
        class Idle(tg.Task):
            def set_epoch(self, ctx, epoch):
                ctx.compose(lambda ins, outs: None)
        graph = tg.Job("idle", 2, epochs=3)
        graph.set_task_builder(lambda task_id: Idle())
        {job}
        {ending}
        say("the result")
    """
    done = run(write(tmp_path, source), ranks=2)
    assert (done.status, "launching it again" in done.stderr) == (status, status == 0), done
    assert status or "the result" in done.stdout, done


@pytest.mark.soak
def test_a_program_that_is_always_killed_after_its_loop_is_given_up(tmp_path):
    source = """
        for step in tg.steps(3):
            pass
        os.kill(os.getpid(), signal.SIGKILL)
    """
    done = run(write(tmp_path, source), ranks=1)
    # That of Open MPI or MPICH, or 1 if the keeper has reported the death before the launcher has ended.
    assert done.status in (137, 9, 1), done
    assert "3 relaunches in a row made no progress" in done.stderr, done
