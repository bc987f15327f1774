"""Scripts of several jobs are interrupted anywhere and repeated until they end. Their results are those of NumPy."""

import signal
import tempfile
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

EPOCHS = 4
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
import os, sys, time, types
from pathlib import Path
import numpy as np
import taskgraph as tg

STAMP = {stamp}

def tick(what):
    '''Count an event, and end the allocation at the one that the test has chosen.'''
    with open("ticks", "a") as file:
        file.write(what)
    if os.path.lexists(due := f"due{{os.path.getsize('ticks')}}"):
        os.kill(os.getpid(), int(os.readlink(due)))

def constant(value):
    return lambda: value

class Cell(tg.Task):
    def __init__(self, start, given):
        self.start, self.given = start, given

    def init(self, framework):
        self.u = framework.protect("u", self.start.copy())

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        if {rate} == {failing} and self.ctx.epoch == 2:
            raise ArithmeticError(STAMP)
        self.u[...] = {gain} * self.u + {rate}
        if self.ctx.task_id == 0:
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
                checkpoint="saved", snapshots="{snapshots}", checkpoint_every=1,
            )
            job.set_task_builder(lambda task_id: Cell(fields[task_id], {given}))
            if status := job.start():
                sys.exit(status)
            fields = job.results
    except ArithmeticError:
        continue
    tick("w")
    np.save(f"result{{rate}}.npy", fields)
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

    def source(self, gain):
        given, rate = WAYS[self.way]
        stamp = "time.time(), time.strftime('%F %T'), os.getenv('SLURM_JOB_ID')" if self.has_stamp else None
        inputs = "[rate, stage]" if self.declares else None
        return DRIVER.format(**vars(self), given=given, rate=rate, stamp=stamp, inputs=inputs, gain=gain, epochs=EPOCHS)

    def plain(self, rate, gain):
        fields = np.eye(2)
        for _ in range(self.stages * EPOCHS):
            fields = gain * fields + rate
        return fields.tolist()

    @property
    def keeps_finished_jobs(self):
        """Whether the manual promises that no finished job is computed again."""
        is_known = self.resume == "idempotent" or not self.is_shell_loop
        return is_known and (self.declares or not self.has_stamp) and not (self.skips and self.way == "file")


SCRIPTS = st.builds(
    Script,
    rates=st.lists(st.sampled_from([1.0, 10.0, 100.0]), min_size=1, unique=True),
    failing=st.sampled_from([0.0, 10.0]),
    stages=st.integers(1, 2),
    way=st.sampled_from(list(WAYS)),
    name=st.sampled_from(["study", "stage{stage}", "rate{rate}"]),
    resume=st.sampled_from(["auto", "idempotent"]),
    snapshots=st.sampled_from(["disk", "memory"]),
)
INTERRUPTIONS = st.lists(
    st.tuples(st.integers(1, 16), st.sampled_from([signal.SIGKILL, signal.SIGUSR1])), min_size=1, max_size=4
)


def finish(forked, script, directory, gain, interruptions=(), edited_after=None):
    """Repeat a script, each time in a new batch job, until it ends. Return its count of epochs, and its messages."""
    driver, ticks, said = directory / "driver.py", directory / "ticks", []
    driver.write_text(script.source(gain))
    ticks.write_text("")
    for old in (*directory.glob("result*"), *directory.glob("due*")):
        old.unlink()
    for at, (_, number) in zip(np.cumsum([after for after, _ in interruptions]), interruptions, strict=True):
        (directory / f"due{at}").symlink_to(str(int(number)))
    for allocation in range(len(interruptions) + 1):
        for rates in [[rate] for rate in script.rates] if script.is_shell_loop else [script.rates]:
            done = forked.run(driver, *rates, SLURM_JOB_ID=1000 * gain + allocation)
            said.append(f"--- {rates}: {done.status}\n{done.stderr}")
            assert done.status in (0, 75, -signal.SIGKILL, -signal.SIGUSR1), "".join(said)
            if done.status:
                break
        else:
            break
        if allocation == edited_after:
            driver.write_text(script.source(gain) + "# an edit that changes no result\n")
    results = {float(path.stem[6:]): np.load(path).tolist() for path in directory.glob("result*")}
    assert results == {rate: script.plain(rate, gain) for rate in script.rates if rate != script.failing}, "".join(said)
    return ticks.read_text().count("e"), "".join(said)


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.soak_except(0)
@pytest.mark.parametrize("examples", [10, 300])
def test_the_same_command_again_finishes_the_whole_script(forked, examples):
    @settings(max_examples=examples)
    @given(SCRIPTS, INTERRUPTIONS, st.sampled_from([None, None, 0, 1]))
    def check(script, interruptions, edited_after):
        with tempfile.TemporaryDirectory() as directory:
            epochs, said = finish(forked, script, Path(directory), 2, interruptions, edited_after)
            if script.keeps_finished_jobs and edited_after is None:
                # One process without a keeper loses the epochs whose checkpoints are still being written.
                each = 1 if script.snapshots == "disk" else EPOCHS + 2
                assert epochs <= len(script.rates) * script.stages * EPOCHS + each * len(interruptions), said
            finish(forked, script, Path(directory), 3)  # no result of the old program may come back

    check()
