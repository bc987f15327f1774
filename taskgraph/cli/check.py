"""``taskgraph check``: find state that a checkpoint of a program misses, before any failure."""

from __future__ import annotations

import os
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence

import click

from taskgraph.cli.driver import DriverCommand
from taskgraph.cli.run import program
from taskgraph.cli.times import Seconds
from taskgraph.config import CheckPlan
from taskgraph.errors import TaskgraphError
from taskgraph.record.words import counted
from taskgraph.system.driver_source import shows_steps
from taskgraph.testing.as_found import files_as_found
from taskgraph.testing.check import Check, CheckRecord, Difference, Findings

LOST, UNDECIDED = 1, 3
_MOST = 8

_WAYS_OUT = """\
A failure or a resume would change the result. What differs first is computed from state that taskgraph cannot see, such
as the random numbers of a compiled library, or an object that its pickle does not restore. Set that state in each step,
as by a seed from the number of the step; make the object in each step; or teach taskgraph how to keep it, by
tg.register or tg.register_global. In a graph program, protect it. What np.empty has left unwritten differs too, and
does no harm: name it by --ignore PATH."""

_UNREPEATABLE = """\
These differ between two resumes too, so the program is not deterministic: it may measure a time, or draw random
numbers without a seed. Give it seeds, and use --ignore PATH for values that do not affect the result."""


class _Check(DriverCommand):
    marks = ("--", "-m")


@click.command(cls=_Check, options_metavar="[OPTIONS] DRIVER.PY [ARGUMENTS]")
@click.option(
    "-n",
    "tasks",
    type=click.IntRange(1),
    help="Number of ranks for tg.steps. For other programs, that of tasks if they set none.",
)
@click.option("--torch", is_flag=True, help="Set the environment variables of torchrun, as taskgraph run --torch does.")
@click.option("--steps", default=10, show_default=True, type=click.IntRange(1), help="Steps before the checkpoint.")
@click.option(
    "--ignore", multiple=True, metavar="PATH", help="A value or a file that may differ, such as a measured time."
)
@click.option("--job", default=1, show_default=True, type=click.IntRange(1), help="Which job of the program to check.")
@click.option("--timeout", default="10m", show_default=True, type=Seconds(0), help="The time that each run may take.")
@click.pass_context
def check(
    ctx: click.Context, tasks: int | None, torch: bool, steps: int, ignore: Sequence[str], job: int, timeout: float
) -> None:
    """Tell whether a checkpoint has all the state of a driver.

    The driver runs for twice the steps or epochs, with a checkpoint in the middle, in a temporary place. Then a fresh
    process resumes from there, and the values of both runs are compared in each step. With tg.steps, so are what the
    steps print and the files that they write. The driver runs two to four times. Its own checkpoints are not touched.

    The exit status is 0 if all is the same, 1 if state is lost, or the driver is not protected or fails, and 3 if the
    driver is not deterministic.
    """
    command = program(ctx.obj)
    if not command:
        raise click.UsageError("no driver: name a Python file, or write the command after a double dash")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # leaves the `with` blocks: ends the run
    environ = dict(os.environ) | ({} if tasks is None else {"TASKGRAPH_NUM_TASKS": str(tasks)})

    def checked(*, is_launched: bool) -> Findings:
        ranks = (tasks or 1) if is_launched else 1
        launch = [sys.executable, "-m", "taskgraph", "run", "-n", str(ranks), "--no-ulfm", "--relaunches=0"]
        words = [*launch, *["--torch"] * torch, "--", *command] if is_launched else command
        with tempfile.TemporaryDirectory(prefix="taskgraph-check-") as directory, files_as_found(environ) as recorded:
            plan = CheckPlan(0, steps, job, directory)
            check = Check(command=words, plan=plan, timeout_s=timeout, ignore=ignore, ranks=ranks, environ=recorded)
            return check.run()

    try:
        is_launched = torch or ((tasks or 1) > 1 and shows_steps(command))
        found = checked(is_launched=is_launched)
        if found.first.uses_steps and (tasks or 1) > 1 and not is_launched:
            found = checked(is_launched=True)
    except (TaskgraphError, OSError) as error:
        raise click.ClickException(str(error)) from error
    click.echo("\n".join(_report(found)))
    sys.exit(LOST if found.lost or found.results or found.first.gaps else UNDECIDED if found.unrepeatable else 0)


def _report(found: Findings) -> Iterator[str]:
    first = found.first
    if first.gaps:
        yield from (f"NOT PROTECTED: {text}" for text in first.gaps[:_MOST])
        return
    yield _costs(first)
    if found.lost or found.results:
        results = (f"  {text}" for text in found.results[:_MOST])
        yield from ("", "LOST STATE: these values differ after a resume", *_lines(found.lost), *results, "", _WAYS_OUT)
    if found.unrepeatable:
        yield from ("", "UNDECIDED", *_lines(found.unrepeatable), "", _UNREPEATABLE)
    is_wrong = bool(found.lost or found.results or found.unrepeatable)
    if at_once := [one for one in found.at_once if is_wrong or not one.is_opaque]:
        effect = "and may be the cause" if is_wrong else "but nothing else depends on them so far"
        yield from ("", f"These differ right after the resume, {effect}:", *_lines(at_once))
    if not is_wrong:
        steps = list(next(iter(first.states.values()), ["the end"]))
        values = len({(task, path) for task, states in first.states.items() for one in states.values() for path in one})
        yield f"OK: {values} values are the same after a resume, from {steps[0]} to {steps[-1]}."
        if first.uses_steps:
            lines = counted(sum(map(len, first.printed)), "printed line")
            yield f"So are {lines} and {counted(len(first.files), 'file')}."
        yield "State that the program first uses in a later step is not checked; raise --steps for that."


def _costs(record: CheckRecord) -> str:
    sizes, times = [size for size, _ in record.sizes.values()], [seconds for _, seconds in record.sizes.values()]
    return (
        f"state: {sum(sizes):,} bytes in {len(sizes)} task{'s' * (len(sizes) != 1)}; "
        f"a snapshot takes about {1000 * max(times, default=0):.1f} ms for each task"
    )


def _lines(differences: Sequence[Difference]) -> Iterator[str]:
    """Describe each path once, for the first task in which it differs."""
    of_path: dict[str, list[Difference]] = {}
    for one in differences:
        of_path.setdefault(one.path, []).append(one)
    for path, (one, *others) in list(of_path.items())[:_MOST]:
        then, now = ("missing" if sample is None else sample.text for sample in (one.first, one.second))
        values = f": {now}, not {then}" if then and now else ""
        yield f"  {path}, at {one.where} in task {one.task}{f' and {len(others)} more' if others else ''}{values}"
    if len(of_path) > _MOST:
        yield f"  and {len(of_path) - _MOST} more"
