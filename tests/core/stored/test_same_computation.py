"""What makes a job another computation than a stored one, and what `resume="changed"` takes from each."""

import os
import shutil
import subprocess
import sys
import textwrap
import time

import pytest

from tests.helpers.pooled import alone

HEAD = """
import argparse, dataclasses, functools, os, signal, subprocess, sys, time, types
import numpy as np
import taskgraph as tg
from taskgraph.core.protocol import pacing
from taskgraph.loops.steps import loop_stride

loop_stride.GROWTH, pacing.WORK_PER_COST = 1, 0  # a stop needs a boundary soon

def tick(step):
    print("step", step, flush=True)
    if step == 2 and os.path.exists(".stop"):
        os.remove(".stop")
        os.kill(os.getpid(), signal.SIGUSR1)
        time.sleep(0.2)
"""
GRAPH = """
{top}

class Fit(tg.Task):
    def init(self, framework):
        self.total = 0.0
        {init}

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.total += {step}
        tick(self.ctx.epoch)

    def exit(self):
        return self.total

job = tg.Job("fit", 1, epochs=6, checkpoint="saved")
job.set_task_builder(lambda task_id: Fit())
if status := job.start():
    sys.exit(status)
print("result", {result})
"""
RUN = """
{top}

def fit(comm):
    total = 0.0
    for step in comm.steps({count}):
        total += {step}
        tick(step)
    return total

print("result", tg.run(fit, name="fit", checkpoint="saved"))
"""
STEPS = """
{top}
total = 0.0
for step in tg.steps({count}, checkpoint="saved"):
    total += {step}
    tick(step)
print("result", total)
"""
KINDS = {"graph": GRAPH, "run": RUN, "steps": STEPS}


def run_in(folder, *arguments):
    command = [sys.executable, "fit.py", *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=60)


class Script:
    def __init__(self, forked, folder):
        self._forked, self.folder, self.path = forked, folder, folder / "fit.py"

    def write(self, template, **parts):
        parts = {"top": "", "init": "pass", "step": "1", "count": "6", "result": "job.results[0]"} | parts
        self.path.write_text(HEAD + template.format(**parts | {"top": textwrap.dedent(parts["top"])}))

    def edit(self, old, new):
        assert old in self.path.read_text()
        self.path.write_text(self.path.read_text().replace(old, new))

    def stop(self, *arguments, **environ):
        (self.folder / ".stop").touch()
        done = self._forked.run(str(self.path), *arguments, **environ)
        assert done.status == 75, done
        return done

    def finish(self, *arguments, **environ):
        """Return whether the run has resumed, and its result."""
        self.done = done = self._forked.run(str(self.path), *arguments, **environ)
        assert done.status == 0, done
        return "step 0" not in done.stdout, eval(done.stdout.rpartition("result")[2])

    def refusal(self, *arguments, **environ):
        done = self._forked.run(str(self.path), *arguments, **environ)
        assert done.status == 1 and "step" not in done.stdout, done
        return done.stderr


@pytest.fixture
def script(forked, tmp_path):
    return Script(forked, tmp_path)


@pytest.mark.parametrize("kind", KINDS)
def test_a_resume_across_an_edit_elsewhere_has_no_warning(script, kind):
    script.write(KINDS[kind], top="RATE = 1\ndef plot(): return 1", step="RATE")
    script.stop()
    script.edit("return 1", "return 2")
    assert script.finish() == (True, 6)
    assert "changed" not in script.done.stderr and "beginning" not in script.done.stderr


@pytest.mark.parametrize("kind", KINDS)
def test_only_changed_continues_an_edited_program(script, kind):
    script.write(KINDS[kind], top="RATE = 1", step="RATE")
    script.stop()
    script.edit("RATE = 1", "RATE = 2")
    assert "RATE is 2 and was 1" in script.refusal(TASKGRAPH_RESUME="require")
    resumed, total = script.finish(TASKGRAPH_RESUME="changed")
    assert resumed and 6 < total < 12


@pytest.mark.parametrize("kind", ["run", "steps"])
@pytest.mark.parametrize(
    ("top", "count", "step", "resumes"),
    [
        ("", "600 // 100", "1", True),
        ("N = 600 // 100", "N", "1", True),
        ("cfg = {'steps': 600 // 100, 'rate': 1}", "cfg['steps']", "cfg['rate']", True),
        ("N = 600 // 100", "N", "1 + 0 * N", False),
    ],
)
def test_more_steps_continue_a_job_only_if_nothing_else_reads_their_number(script, kind, top, count, step, resumes):
    script.write(KINDS[kind], top=top, count=count, step=step)
    script.stop()
    script.edit("600", "900")
    assert script.finish() == (resumes, 9)


def test_a_task_may_hold_all_options_of_which_it_reads_few(script):
    top = "args = argparse.Namespace(rate=int(sys.argv[1]), plot=sys.argv[2])"
    script.write(GRAPH, top=top, init="self.args = args", step="self.args.rate")
    script.stop(1, "a.png")
    assert script.finish(2, "a.png") == (False, 12)
    assert script.finish(1, "b.png") == (True, 6)


@pytest.mark.parametrize(
    ("top", "init", "step"),
    [
        ("", "pass", "json.loads(json.dumps(args, default=vars_of))['rate']"),
        ("", "self.options = args", "operator.attrgetter('ra' + 'te')(self.options)"),
        ("def rate_of(given): return GET(given)", "pass", "rate_of(given=args)"),
        ("held = functools.partial(GET, args)", "pass", "held()"),
    ],
)
def test_an_option_counts_if_only_a_library_reads_it(script, top, init, step):
    head = "import json, operator\nGET, vars_of = operator.attrgetter('rate'), operator.attrgetter('__dict__')"
    top = f"{head}\nargs = argparse.Namespace(rate=int(sys.argv[1]))\n{top}"
    script.write(GRAPH, top=top, init=init, step=step.replace("['rate']", ".popitem()[1]"))
    script.stop(1)
    assert script.finish(2) == (False, 12)


def test_an_option_does_not_count_if_the_program_only_passes_it_around_and_prints_it(script):
    top = """
        args = argparse.Namespace(rate=int(sys.argv[1]), plot=sys.argv[2])
        def rate_of(scale, options): return scale * options.rate
        class Model:
            def __init__(self, given):
                self.scale, self.given = np.ones(1), given
        def build(task_id, chosen):
            print(f"options: {chosen}")
            task = Fit()
            task.model = Model(chosen)
            return task
    """
    script.write(GRAPH, top=top, step="rate_of(float(np.sum(self.model.scale)), self.model.given)")
    script.edit("lambda task_id: Fit()", "functools.partial(build, chosen=args)")
    script.stop(1, "a.png")
    assert script.finish(2, "a.png") == (False, 12)
    assert script.finish(1, "b.png") == (True, 6)


def test_an_edit_of_a_later_loop_starts_afresh_in_the_next_launch_and_keeps_the_old_work(script):
    script.write(STEPS, top="for _ in tg.steps(2, checkpoint='saved'): pass\nRATE = int(sys.argv[1])", step="RATE")
    (script.folder / ".stop").touch()
    assert run_in(script.folder, "1").returncode == 75
    refused, afresh = run_in(script.folder, "2"), run_in(script.folder, "2")
    assert refused.returncode == 1 and "RATE begins as 2, not 1" in refused.stderr, refused
    assert afresh.stdout.endswith("result 12.0\n") and "from the beginning, because RATE begins" in afresh.stderr
    printed = run_in(script.folder, "1").stdout
    assert "step 0" not in printed and printed.endswith("result 6.0\n")


@pytest.mark.slow
@pytest.mark.soak_except(0)
@pytest.mark.parametrize(
    ("top", "ranks"),
    [
        ("RATE = int(sys.argv[1])\nlog = open(f'log{RATE}', 'a' if tg.resuming(checkpoint='saved') else 'w')", 1),
        ("for _ in tg.steps(2, checkpoint='saved'): pass\nRATE = int(sys.argv[1])\nlog = open(f'log{RATE}', 'w')", 1),
        ("RATE = int(sys.argv[1]) ** MPI.COMM_WORLD.rank\nlog = open(f'log{sys.argv[1]}.{RATE}', 'w')", 2),
    ],
    ids=["told", "later loop", "other rank"],
)
def test_the_supervisor_starts_afresh_if_a_difference_shows_late(script, top, ranks):
    step = "MPI.COMM_WORLD.allreduce(RATE * log.write('.'), MPI.MAX)"
    script.write(STEPS, top=f"from mpi4py import MPI\n{top}", step=step)

    def trial(rate, *, stops=False):
        (script.folder / ".stop").touch() if stops else None
        done = alone(script.folder, "-m", "taskgraph", "run", "-n", ranks, "--oversubscribe", script.path, rate)
        assert done.returncode == (75 if stops else 0), done
        return "step 0" not in done.stdout, stops or float(done.stdout.split()[-1])

    script.edit("if step == 2 and", "if step == 2 and MPI.COMM_WORLD.rank == 0 and")
    assert [trial(rate, stops=True)[0] for rate in (2, 3)] == [False, False]
    assert [trial(rate) for rate in (4, 2, 3)] == [(False, 24), (True, 12), (True, 18)]
    assert {path.read_text() for path in script.folder.glob("log[234]*")} == {"......"}


def test_a_program_that_was_told_that_it_resumes_starts_afresh_only_in_its_next_launch(script):
    script.write(STEPS, top="print('told', tg.resuming(checkpoint='saved'))")
    script.stop()
    script.edit("total += 1", "total += 2")
    assert "is of another computation" in script.refusal()
    assert script.finish() == (False, 12) and "told False" in script.done.stdout


@pytest.mark.parametrize("kind", KINDS)
def test_a_number_that_differs_in_each_run_stops_the_job(script, kind):
    script.write(KINDS[kind], top="RATE = int.from_bytes(os.urandom(3))", step="RATE")
    script.stop()
    assert "its files are the same: RATE is" in script.refusal()
    assert not script.finish(TASKGRAPH_RESUME="never")[0]


@pytest.mark.parametrize(
    ("init", "step", "is_saved"),
    [
        ("self.w = W.copy()", "self.w[0]", True),
        ("framework.protect('w', W, copy=False)", "W[0]", True),
        ("framework.replicated('w', lambda: W)", "W[0]", True),
        ("pass", "W[0]", False),
        ("self.w = W", "self.w[0]", False),
        ("self.w = W[:1]", "self.w[0]", False),
    ],
)
def test_unseeded_arrays_come_from_the_checkpoint_or_stop_the_job(script, init, step, is_saved):
    top = "W = np.random.default_rng().integers(1, 2**40, 2)\nprint('first', W[0])"
    script.write(GRAPH, top=top, init=init, step=step, result="(float(job.results[0]), int(W[0]))")
    first = int(script.stop().stdout.split()[1])
    if not is_saved:
        assert "W had another value" in script.refusal()
        return
    resumed, (total, of_driver) = script.finish()
    assert resumed and total == 6 * first and (of_driver == first or "copy()" in init)


def test_a_job_whose_input_keeps_changing_starts_afresh_only_once(script):
    script.write(GRAPH, init="self.rate = int(open('rate.txt').read())", step="self.rate")
    for rate in 1, 2:
        (script.folder / "rate.txt").write_text(str(rate))
        assert "step 0" in script.stop().stdout
    (script.folder / "rate.txt").write_text("3")
    assert "second time in a row: rate.txt has changed" in script.refusal()
    (script.folder / "rate.txt").write_text("1")
    assert script.finish() == (True, 6)


@pytest.mark.parametrize(("transfer", "rate"), [(shutil.move, 1), (shutil.copytree, 2)])
@pytest.mark.parametrize("kind", KINDS)
def test_a_moved_or_copied_directory_goes_on_only_if_its_own_input_is_the_same(script, kind, transfer, rate):
    script.write(KINDS[kind], step="int(open('rate.txt').read())")
    first, second = script.folder / "first", script.folder / "second"
    first.mkdir()
    shutil.move(script.path, first)
    for name in "rate.txt", ".stop":
        (first / name).write_text("1")
    assert run_in(first).returncode == 75
    transfer(first, second)
    (second / "rate.txt").write_text(str(rate))
    done = run_in(second)
    assert ("step 0" not in done.stdout, eval(done.stdout.split()[-1])) == (rate == 1, 6 * rate), done


def test_changed_lists_the_jobs_that_it_could_continue(script):
    script.write(GRAPH, top="RATE = int(sys.argv[1])", step="RATE")
    script.stop(1), script.stop(2)
    said = script.refusal(3, TASKGRAPH_RESUME="changed")
    assert "RATE is 3 and was 1" in said and "fit.job2, with" in said


@pytest.mark.parametrize("how", ["Model()", "framework.protect('m', Model())", "framework.replicated('m', Model)"])
def test_changed_takes_new_settings_attributes_and_keys_and_keeps_what_epochs_have_changed(script, how):
    top = """
        class Model:
            def __init__(self):
                self.rate, self.options = 1, {"gain": 1}

            def rates(self):
                return self.rate * self.options["gain"]
    """
    script.write(GRAPH, top=top, init=f"self.model = {how}", step="self.model.rates()")
    script.stop()
    script.edit('1, {"gain": 1}', '2, {"gain": 3, "bias": 5}\n        self.shift = 7')
    script.edit('["gain"]', '["gain"] * self.options["bias"] * self.shift')
    script.edit("self.total = 0.0", "self.total = 0.5; self.best = framework.protect('best', np.zeros(2))")
    assert script.finish(TASKGRAPH_RESUME="changed") == (True, 3 + 3 * 210)
    assert "copied them: self.total = 3.0 (not 0.5). To" in script.done.stderr


def test_a_folder_with_the_start_time_keeps_its_first_name_through_two_stops(script):
    top = "OUT = time.strftime('run-%Y%m%d-') + os.environ['JOB_CLOCK']\nos.mkdir(OUT)"
    script.write(GRAPH, top=top, step="open(f'{OUT}/{self.ctx.epoch}', 'w').write('1')")
    script.edit("step == 2", "step in (1, 3)")
    script.stop(JOB_CLOCK="010101"), script.stop(JOB_CLOCK="020202")
    assert script.finish(JOB_CLOCK="030303") == (True, 6)
    (folder,) = script.folder.glob("run-*")
    assert folder.name.endswith("010101") and sorted(os.listdir(folder)) == list("012345")


def test_trials_that_start_at_the_same_time_each_get_their_own_result(script):
    top = "RATE = int(sys.argv[1])\nopen(f'.ready{RATE}', 'w').close()"
    wait = "any(os.path.exists('.go') or time.sleep(0.02) for _ in range(3000))"
    script.write(GRAPH, top=top, init=f"open(f'.began{{RATE}}', 'w').close(); {wait}", step="RATE")
    command = [sys.executable, str(script.path)]
    runs = [subprocess.Popen([*command, rate], cwd=script.folder, stdout=subprocess.PIPE, text=True) for rate in "123"]
    until = time.monotonic() + 60
    while len(list(script.folder.glob(".began*"))) < 3 and time.monotonic() < until:
        time.sleep(0.05)
    (script.folder / ".go").touch()
    assert [run.communicate(timeout=60)[0].split()[-1] for run in runs] == ["6.0", "12.0", "18.0"]
    assert sorted(os.listdir(script.folder / "saved")) == ["fit", "fit.job2", "fit.job3"]


def test_a_relaunch_stops_if_the_program_has_been_edited_and_keeps_the_work(script):
    edit = "os.system('sed -i s/RATE\\\\ =\\\\ 1/RATE=2/ f*.py; touch .done; kill -9 %d' % os.getpid())"
    step = f"RATE + (step == 3 and not os.path.exists('.done') and {edit})"
    script.write(STEPS, top="RATE = 1", step=step)
    script.edit('checkpoint="saved"', 'checkpoint="saved", checkpoint_every=1000')
    done = alone(script.folder, "-m", "taskgraph", "run", "-n", 1, script.path)
    assert done.returncode == 1 and "started it again: RATE" in done.stderr, done
    resumed, total = script.finish(TASKGRAPH_RESUME="changed")
    assert resumed and 6 < total < 12


@pytest.mark.parametrize("kind", KINDS)
def test_a_trial_starts_afresh_if_another_has_overwritten_its_output(script, kind):
    step = "RATE * open(f'frame{%s}', 'w').write(str(RATE))" % ("self.ctx.epoch" if kind == "graph" else "step")
    script.write(KINDS[kind], top="RATE = int(sys.argv[1])", step=step)
    script.stop(1), script.stop(2)
    assert script.finish(1) == (False, 6) and "job 'fit.job2' has overwritten its output frame0" in script.done.stderr
    assert {path.read_text() for path in script.folder.glob("frame*")} == {"1"}


def test_the_fields_of_a_data_class_count_only_if_the_tasks_read_them(script):
    top = "@dataclasses.dataclass\nclass Config:\n    rate: int = 1\n    title: str = 'old'\ncfg = Config()"
    script.write(GRAPH, top=top, init="self.cfg = cfg", step="self.cfg.rate")
    script.stop()
    script.edit("'old'", "'new'")
    assert script.finish() == (True, 6), script.done.stderr


def test_a_number_that_a_loop_begins_with_may_be_drawn_without_a_seed(script):
    script.write(STEPS)
    script.edit("total = 0.0", "print('first', total := np.random.default_rng().integers(10**9))")
    first = int(script.stop().stdout.split()[1])
    assert script.finish() == (True, first + 6)


POOL = """
def total(name):
    print("call", name, flush=True)
    return {reads}

def main(pool):
    found = list(pool.map(total, ["a.txt", "b.txt"]))
    if os.path.exists(".fail"):
        raise ArithmeticError
    return found

print("result", tg.pool(main, name="sums", checkpoint="saved"))
"""


def test_each_command_line_of_a_pool_keeps_its_records_and_reuses_those_of_the_others(script):
    script.write(POOL, reads="SCALES[name] + 0 * BEGAN")
    script.edit("def total", "BEGAN, SCALES = time.time(), {'a.txt': int(sys.argv[1]), 'b.txt': 1}\ndef total")
    (script.folder / ".fail").touch()
    runs = [run_in(script.folder, *words.split()) for words in ("1", "1 --plot", "2", "1")]
    assert [done.stdout.count("call") for done in runs] == [2, 0, 2, 0], runs


@pytest.mark.parametrize(
    "reads", ["int(open(name).read())", "int(subprocess.check_output(f'cat <{name}', shell=True))"]
)
def test_a_pool_repeats_only_the_calls_whose_files_have_changed(script, forked, reads):
    script.write(POOL, reads=reads)
    for name in "a.txt", "b.txt", ".fail":
        (script.folder / name).write_text("1")
    assert forked.run(str(script.path)).status == 1
    (script.folder / "b.txt").write_text("2")
    (script.folder / ".fail").unlink()
    assert script.finish()[1] == [1, 2]
    assert "call a.txt" not in script.done.stdout and "in the file b.txt" in script.done.stderr


def test_a_pool_in_a_copy_of_the_working_directory_compares_the_files_of_the_copy(script, tmp_path_factory):
    script.write(POOL, reads="int(open(name).read())")
    for name in "a.txt", "b.txt", ".fail":
        (script.folder / name).write_text("1")
    assert run_in(script.folder).returncode == 1
    copy = shutil.copytree(script.folder, tmp_path_factory.mktemp("copy") / "study")
    (copy / "b.txt").write_text("2")
    (copy / ".fail").unlink()
    assert run_in(copy).stdout == "call b.txt\nresult [1, 2]\n"
