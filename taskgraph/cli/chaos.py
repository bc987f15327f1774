"""``taskgraph chaos``: run a driver with random failures, and check that its results stay the same."""

from __future__ import annotations

import os
import re
import signal
import sys
import textwrap
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import click

from taskgraph.cli.times import Seconds
from taskgraph.errors import TaskgraphError
from taskgraph.testing.chaos import Driver, Reference, Trial, draws
from taskgraph.testing.outputs import Outputs
from taskgraph.testing.proofs import Comparison, Proof
from taskgraph.trace import POINTS


class _Pattern(click.ParamType):  # type: ignore[type-arg]  # generic only in newer versions
    """A regular expression."""

    name = "pattern"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> re.Pattern[str]:
        try:
            return re.compile(str(value))
        except re.error as error:
            self.fail(f"{value!r} is not a regular expression: {error}", param, ctx)


class _Range(click.ParamType):  # type: ignore[type-arg]  # generic only in newer versions
    """A count, or a range of counts such as 1-5."""

    name = "range"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> tuple[int, int]:
        low, _, high = str(value).partition("-")
        try:
            bounds = int(low), int(high or low)
        except ValueError:
            self.fail(f"{value!r} is not a range: write 3, or 1-5", param, ctx)
        if not 1 <= bounds[0] <= bounds[1]:
            self.fail(f"{value!r} is out of bounds: use counts of 1 or more, the lower one first", param, ctx)
        return bounds


@click.command(
    context_settings={"ignore_unknown_options": True},
    epilog="Example: taskgraph chaos --runs 50 -- mpirun -n 4 python driver.py",
)
@click.option("--runs", default=20, show_default=True, type=click.IntRange(1), help="Number of runs with failures.")
@click.option("--seed", default=0, show_default=True, help="Seed of the first run; each later run adds 1.")
@click.option("--kills", default="1-5", show_default=True, type=_Range(), help="Failures in each run.")
@click.option("--hosts", is_flag=True, help="Kill whole hosts too; define them with TASKGRAPH_RANKS_PER_HOST.")
@click.option("--faults", multiple=True, help="Faults as in TASKGRAPH_FAULTS, instead of random ones; one run each.")
@click.option(
    "--timeout", default="2m", show_default=True, type=Seconds(0), help="Time after which a run counts as hung."
)
@click.option("--output", multiple=True, metavar="FILE", help="A file, directory or pattern that the driver writes.")
@click.option(
    "--ignore",
    multiple=True,
    metavar="PATTERN",
    type=_Pattern(),
    help="Regular expression for output that may differ, such as a timing.",
)
@click.option("--keep", type=click.Path(path_type=Path), help="Directory that keeps the output of runs that fail.")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def chaos(
    runs: int,
    seed: int,
    kills: tuple[int, int],
    hosts: bool,
    faults: Sequence[str],
    timeout: float,
    output: Sequence[str],
    ignore: Sequence[re.Pattern[str]],
    keep: Path | None,
    command: Sequence[str],
) -> None:
    """Run a driver once without failures and many times with them, and compare the results.

    These must be the same: the final state of each task, bit for bit; the lines on standard output, in any order; the
    files that a program with tg.steps makes, and those named by --output. A run may also lose all copies of a task, or
    the process that has the result of a loop program when all tasks have ended. Such runs are counted separately. The
    exit status is 0 only if no run was wrong, hung, or left processes or files behind.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # leaves the `with` blocks: ends the job
    try:
        with Outputs(output) as outputs:
            driver = Driver(
                command=command, timeout_s=timeout, keep=keep, environ=os.environ, outputs=outputs, ignore=ignore
            )
            reference = driver.reference()
            if hosts and len(set(reference.proof.hosts)) == 1:
                raise click.UsageError("--hosts needs more than one host: set TASKGRAPH_RANKS_PER_HOST")
            trials = _try_all(driver, reference, _planned(reference.proof, runs, seed, kills, hosts, faults))
    except TaskgraphError as error:
        raise click.ClickException(str(error)) from error
    sys.exit(_summary(trials))


def _planned(
    reference: Proof, runs: int, seed: int, kills: tuple[int, int], hosts: bool, faults: Sequence[str]
) -> list[tuple[int | None, str]]:
    if faults:
        return [(None, text) for text in faults]
    return [(s, "; ".join(map(str, some))) for s, some in draws(reference, seed, runs, kills, hosts=hosts)]


def _try_all(driver: Driver, reference: Reference, planned: Sequence[tuple[int | None, str]]) -> list[Trial]:
    proof = reference.proof
    click.echo(
        f"without failures: {proof.tasks} tasks on {len(proof.hosts)} ranks of {len(set(proof.hosts))} hosts, "
        f"{proof.epochs} {'steps' if proof.has_steps else 'epochs'}"
    )
    click.echo(f"{'run':>4} {'seed':>6} {'hit':>5} {'alive':>5} {'gens':>4} {'ms lost':>8} {'s':>6}  verdict  faults")
    trials = []
    for number, (seed, faults) in enumerate(planned):
        trial = driver.trial(faults, reference, number, seed)
        trials.append(trial)
        click.echo(_row(trial))
        if trial.differs and not any(one.differs for one in trials[:-1]):
            _check_that_it_repeats(driver, reference)
    return trials


def _check_that_it_repeats(driver: Driver, reference: Reference) -> None:
    """Check that two runs without failures have the same results.

    Otherwise the driver is not deterministic, and a difference does not show that a failure caused it.

    Raises
    ------
    TaskgraphError
        The results differ.
    """
    wrong = driver.again(reference).wrong
    if wrong:
        raise TaskgraphError(
            f"two runs without failures differ too:\n{_indented(wrong)}\nMake the driver deterministic: its results "
            "may depend on task, epoch, ctx.rng and init, but not on time, the order of a set, or the order in which "
            "messages arrive. Use --ignore PATTERN for a part of a line that may differ, such as a timing."
        )
    click.echo("     (two runs without failures agree)")


_REMARKS = 2


def _row(trial: Trial) -> str:
    proof = trial.proof
    figures = ("-", "-", "-", "-")
    if proof is not None:
        hit = f"{len(proof.hits)}/{len(trial.faults.split(';'))}"
        figures = (hit, str(len(proof.ends)), str(len(proof.generations)), f"{proof.ms_lost:.1f}")
    seed = "-" if trial.seed is None else str(trial.seed)
    line = (
        f"{trial.number:>4} {seed:>6} {figures[0]:>5} {figures[1]:>5} {figures[2]:>4} {figures[3]:>8} "
        f"{trial.seconds:>6.1f}  {trial.verdict.value:<7}  {trial.faults}"
    )
    notes = [trial.why] if trial.why else []
    notes += [f"({remark})" for remark in trial.remarks[:_REMARKS]]
    notes += [f"({len(trial.remarks) - _REMARKS} more remarks)"] if len(trial.remarks) > _REMARKS else []
    return f"{line}\n{_indented(notes)}" if notes else line


def _indented(some: Sequence[str]) -> str:
    return textwrap.indent("\n".join(some), "     ")


def _summary(trials: Sequence[Trial]) -> int:
    count = Counter(trial.verdict for trial in trials)
    points = Counter(point for trial in trials if trial.proof is not None for _, point in trial.proof.hits)
    click.echo("hits by point: " + ", ".join(f"{point} {points[point]}" for point in POINTS if points[point]))
    missed = [point for point in POINTS if not points[point]]
    if missed:
        click.echo("never hit: " + ", ".join(missed))
    ms = sorted(t for trial in trials if trial.proof is not None for t in trial.proof.generations.values())
    if ms:
        click.echo(f"{len(ms)} recoveries, ms lost in each: median {ms[len(ms) // 2]:.1f}, max {ms[-1]:.1f}")
    click.echo(
        f"{len(trials)} runs: {count[Comparison.RIGHT]} right, "
        f"{count[Comparison.LOST]} lost a task or the result, {count[Comparison.WRONG]} wrong, "
        f"{count[Comparison.HUNG]} hung, {count[Comparison.DIRTY]} left something behind"
    )
    return int(count[Comparison.WRONG] + count[Comparison.HUNG] + count[Comparison.DIRTY] > 0)
