"""Scripts of several jobs are interrupted anywhere, repeated until they end, changed, and submitted again.

Their results and their files are always those of plain NumPy.
"""

import math
import shutil
import signal
import tempfile
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path

import numpy as np
import pytest
from hypothesis import Phase, assume, given, settings
from hypothesis import strategies as st

from tests.helpers.installed import install
from tests.helpers.selection import scaled

EPOCHS = 4
BATCH_JOBS = count(70000)
WAYS = {  # how the rate reaches a task: the argument of its class, and the expression in its step
    "global": ("None", "rate"),
    "attribute": ("rate", "self.given"),
    "closure": ("constant(rate)", "self.given()"),
    "default": ("None", "by_default()"),
    "namespace": ("None", "args.rate"),
    "text": ("None", "float(options['rate'])"),
    "array": ("None", "rates[0]"),
    "file": ("float(Path('rate.txt').read_text())", "self.given"),
}
DRIVER = """
import os, shutil, signal, sys, time, types
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
import numpy as np
import taskgraph as tg

sys.path.append(os.path.abspath("site-packages"))
import physics

STAMP = {stamp}
if os.path.exists("clear"):
    shutil.rmtree("frames")
    os.rmdir("clear")
os.makedirs("frames", exist_ok=True)

def tick(what):
    '''Count an event, and end the allocation at the one that the test has chosen. A cache is not rolled back.'''
    with open(".cache/ticks", "a") as file:
        file.write(what)
    if os.path.lexists(due := f"due{{os.path.getsize('.cache/ticks')}}"):
        os.kill(os.getpid(), int(os.readlink(due)))
    if what == "e" and os.path.exists(".cache/spent"):  # the test has given this allocation a number of epochs
        with open(".cache/spent", "a") as file:
            file.write(what)
        if os.path.lexists(f"limit{{os.path.getsize('.cache/spent')}}"):
            os.kill(os.getpid(), signal.SIGUSR1)

def constant(value):
    return lambda: value

class Cell(tg.Task):
    def __init__(self, start, given, stage):
        self.start, self.given, self.stage, self.t0 = start, given, stage, time.time()

    def init(self, framework):
        self.u = framework.protect("u", self.start.copy())

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        if {rate} == {failing} and self.ctx.epoch == 2:
            raise ArithmeticError(STAMP)
        with ThreadPoolExecutor(1) as pool:
            forcing = pool.submit(np.loadtxt, "forcing.txt").result()
        self.u[...] = {gain} * self.u + {rate} + forcing + physics.bias()
        if self.ctx.task_id == 0:
            if (value := {rate}) != {failing}:
                name = "latest" if {overwrites} else f"{{value}}-{{self.stage}}-{{self.ctx.epoch}}"
                self.ctx.on_commit(np.save, f"frames/{{name}}.npy", self.u)
            tick("e")
            if {shuts_down} and self.ctx.epoch == {epochs} - 1:
                self.ctx.shutdown()

    def exit(self):
        tick("x")
        return self.u

for rate in map(float, sys.argv[1:]):
    if {skips} and os.path.exists(f"result{{rate}}.npy"):
        continue
    args, options, rates = types.SimpleNamespace(rate=rate), {{"rate": str(rate)}}, np.full(3, rate)
    def by_default(rate=rate):
        return rate
    Path("rate.txt").write_text(str(rate))
    fields = list(np.eye(2))
    try:
        for stage in range({stages}):
            job = tg.Job(
                f"{name}", 2, epochs=None if {shuts_down} else {epochs}, inputs={inputs}, resume="{resume}",
                checkpoint="saved", snapshots="{snapshots}", checkpoint_every=1, code_version={version},
            )
            job.set_task_builder(lambda task_id: Cell(fields[task_id], {given}, stage))
            if status := job.start():
                sys.exit(status)
            fields = job.results
    except ArithmeticError:
        continue
    tick("w")
    np.save(f"result{{rate}}.npy", fields)
PLOT = {plot}
"""


@dataclass
class Script:
    rates: list
    failing: float
    stages: int
    way: str
    name: str
    resume: str
    snapshots: str
    is_shell_loop: bool
    skips: bool
    declares: bool
    has_stamp: bool
    shuts_down: bool

    overwrites: bool
    has_version: bool
    gain: int = 2
    bias: int = 0
    forcing: int = 0
    plot: int = 0

    def write(self, directory):
        given, rate = WAYS[self.way]
        stamp = "time.time(), time.strftime('%F %T'), os.getenv('SLURM_JOB_ID')" if self.has_stamp else None
        inputs = "[rate, stage]" if self.declares else None
        version = 1 if self.has_version else None
        parts = {"given": given, "rate": rate, "stamp": stamp, "inputs": inputs, "version": version, "epochs": EPOCHS}
        (directory / "driver.py").write_text(DRIVER.format(**vars(self), **parts))
        (directory / "forcing.txt").write_text(str(self.forcing))
        install(directory, "physics", f"def bias(): return {0 if self.has_version else self.bias}  # {self.bias}")

    def plain(self):
        """Return the files that the same computation leaves without taskgraph."""
        files = {}
        for rate in (rate for rate in self.rates if rate != self.failing):
            fields = np.eye(2)
            for stage, epoch in np.ndindex(self.stages, EPOCHS):
                fields = self.gain * fields + rate + self.forcing + (0 if self.has_version else self.bias)
                files["latest" if self.overwrites else f"{rate}-{stage}-{epoch}"] = fields[0].tolist()
            files[f"result{rate}"] = fields.tolist()
        return files

    @property
    def keeps_finished_jobs(self):
        """Whether the manual promises that no finished job is computed again."""
        if self.overwrites and (self.is_shell_loop or self.skips):  # another run replaces the file
            return False
        is_known = self.resume == "idempotent" or not self.is_shell_loop
        return is_known and (self.declares or not self.has_stamp) and not (self.skips and self.way == "file")


SCRIPTS = st.builds(
    Script,
    rates=st.lists(st.sampled_from([1.0, 10.0, 100.0]), min_size=1, unique=True),
    failing=st.sampled_from([0.0, 10.0]),
    stages=st.integers(1, 2),
    way=st.sampled_from(list(WAYS)),
    name=st.sampled_from(["study", "stage{stage}", "rate{rate}"]),
    resume=st.sampled_from(["idempotent", "auto"]),
    snapshots=st.sampled_from(["disk", "memory"]),
)
INTERRUPTION = st.tuples(st.integers(1, 16), st.sampled_from([signal.SIGKILL, signal.SIGUSR1]))
HARMLESS = ["edit the plot", "reinstall", "add a value"]
"""With ``code_version=``, these repeat no job. Such a script's reinstalled library computes the same."""
CHANGES = st.sampled_from([*HARMLESS, "edit the step", "change the data", "delete an output", "delete all", "clear"])


def changed(script, directory, change):
    """Do what people do between two submissions. A second change of the data changes it back."""
    match change:
        case "edit the plot":
            return replace(script, plot=script.plot + 1)
        case "reinstall":
            return replace(script, bias=script.bias + 1)
        case "add a value":
            return replace(script, rates=[*script.rates, 1000.0 + len(script.rates)])
        case "edit the step":
            return replace(script, gain=script.gain + 1)
        case "change the data":
            return replace(script, forcing=1 - script.forcing)
        case "delete an output":
            for path in sorted(directory.glob("frames/*"))[:1]:
                path.unlink()
        case "delete all":
            shutil.rmtree(directory / "frames")
        case "clear":
            (directory / "clear").mkdir()
    return script


def finish(forked, script, directory, interruptions=(), edited_after=None):
    """Repeat a script, each time in a new batch job, until it ends. Return its count of epochs, and its messages."""
    driver, ticks, said = directory / "driver.py", directory / ".cache/ticks", []
    script.write(directory)
    ticks.parent.mkdir(exist_ok=True)
    ticks.touch()
    before = ticks.stat().st_size
    for old in (*directory.glob("result*"), *directory.glob("due*")):
        old.unlink()
    for at, (_, number) in zip(np.cumsum([after for after, _ in interruptions]), interruptions, strict=True):
        (directory / f"due{before + at}").symlink_to(str(int(number)))
    for allocation in range(len(interruptions) + 1):
        batch_job = next(BATCH_JOBS)
        for rates in [[rate] for rate in script.rates] if script.is_shell_loop else [script.rates]:
            done = forked.run(driver, *rates, SLURM_JOB_ID=batch_job)
            said.append(f"--- {rates}: {done.status}\n{done.stderr}")
            assert done.status in (0, 75, -signal.SIGKILL, -signal.SIGUSR1), "".join(said)
            if done.status:
                break
        else:
            break
        if allocation == edited_after:
            driver.write_text(driver.read_text() + "# an edit that changes no result\n")
    files = {path.stem: np.load(path).tolist() for path in (*directory.glob("result*"), *directory.glob("frames/*"))}
    assert files == script.plain(), "".join(said)
    return ticks.read_text()[before:].count("e"), "".join(said)


def check_submissions(forked, directory, script, interruptions, edited_after, changes):
    def assert_repeats_nothing(epochs, said, new_rates, interruptions):
        # One process without a keeper loses the epochs whose checkpoints are still being written. If a job is killed
        # before its first checkpoint, nothing says that it was the one to replace the file of the job before it.
        each = (1 if script.snapshots == "disk" else EPOCHS + 2) + EPOCHS * script.overwrites
        failing = 2 * (script.failing in script.rates)
        if script.keeps_finished_jobs:
            assert epochs <= new_rates * script.stages * EPOCHS + failing + each * len(interruptions), said

    outcome = finish(forked, script, directory, interruptions, edited_after)
    if edited_after is None or script.has_version:
        assert_repeats_nothing(*outcome, len(script.rates), interruptions)
    for change, interruptions in changes:
        script = changed(script, directory, change)
        outcome = finish(forked, script, directory, interruptions)
        if change in HARMLESS and script.has_version and script.resume == "idempotent":
            assert_repeats_nothing(*outcome, change == "add a value", interruptions)
    if script.resume == "idempotent":
        assert_repeats_nothing(*finish(forked, script, directory), 0, ())


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.soak_except(0)
@pytest.mark.parametrize("examples", [8, scaled(100)], ids=["few", "many"])
def test_the_same_command_again_finishes_the_whole_script(forked, examples):
    @settings(max_examples=examples, phases=[Phase.generate])  # shrinking would take hours
    @given(
        SCRIPTS,
        st.lists(INTERRUPTION, min_size=1, max_size=4),
        st.sampled_from([None, None, 0, 1]),
        st.lists(st.tuples(CHANGES, st.lists(INTERRUPTION, max_size=1)), min_size=1, max_size=3),
    )
    def check(script, interruptions, edited_after, changes):
        with tempfile.TemporaryDirectory() as directory:
            check_submissions(forked, Path(directory), script, interruptions, edited_after, changes)

    check()


def finish_in_allocations(forked, script, directory, epochs_each, clears):
    """Requeue a script whose allocations have time for some epochs, within the promised number of them."""
    script.write(directory)
    (directory / ".cache").mkdir(exist_ok=True)
    (directory / ".cache/spent").touch()
    needed = math.ceil(len(script.rates) * script.stages * EPOCHS / epochs_each)
    batch_job, said = next(BATCH_JOBS), []
    for restart in range(2 * needed + 1):
        if clears:  # as a batch script may do
            shutil.rmtree(directory / "frames", ignore_errors=True)
        (directory / f"limit{(directory / '.cache/spent').stat().st_size + epochs_each}").symlink_to("spent")
        for rates in [[rate] for rate in script.rates] if script.is_shell_loop else [script.rates]:
            done = forked.run(directory / "driver.py", *rates, SLURM_JOB_ID=batch_job, SLURM_RESTART_COUNT=restart)
            said.append(f"--- {rates}: {done.status}\n{done.stderr}")
            assert done.status in (0, 75), "".join(said)
            if done.status:
                break
        else:
            return {path.stem: np.load(path).tolist() for path in directory.glob("result*")}
    raise AssertionError(f"the work needs {needed} allocations:\n{''.join(said)}")


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.soak_except(0)
@pytest.mark.parametrize("examples", [8, scaled(100)], ids=["few", "many"])
def test_an_unchanged_script_finishes_within_twice_the_allocations_that_it_needs_plus_one(forked, examples):
    @settings(max_examples=examples, phases=[Phase.generate])
    @given(SCRIPTS, st.integers(2, 2 * EPOCHS), st.booleans())
    def check(script, epochs_each, clears):
        assume(script.keeps_finished_jobs)
        with tempfile.TemporaryDirectory() as directory:
            results = finish_in_allocations(forked, script, Path(directory), epochs_each, clears)
        assert results == {name: values for name, values in script.plain().items() if name.startswith("result")}

    check()
