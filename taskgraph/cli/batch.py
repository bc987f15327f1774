"""``taskgraph slurm script`` and ``taskgraph pbs script``: write a batch script for a driver, to be edited."""

from __future__ import annotations

import hashlib
import math
import re
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click

from taskgraph.cli.batch_script import BatchRequest, pbs_script, slurm_script
from taskgraph.cli.driver import DriverCommand
from taskgraph.cli.run import CHECK, CHECK_BUDGET, CHECK_IGNORE, LAUNCHER, TORCH, default_budget
from taskgraph.cli.times import Seconds, read_time_limit
from taskgraph.notices import say

_MEMORY = re.compile(r"(\d+(?:\.\d+)?)\s*([kmgt])(?:i?b|i)?|(\d+)")


def _read_memory(ctx: click.Context, param: click.Parameter, value: str | None) -> int | None:
    """Return MiB."""
    if value is None:
        return None
    if (match := _MEMORY.fullmatch(value.strip().lower())) is None:
        raise click.BadParameter(f"{value!r} is not a size: write something like 64G or 500M")
    return int(match[3]) if match[3] else math.ceil(float(match[1]) * 1024.0 ** ("kmgt".index(match[2]) - 1))


def _matching(pattern: str, wanted: str) -> Callable[[click.Context, click.Parameter, Any], Any]:
    def check(ctx: click.Context, param: click.Parameter, value: Any) -> Any:
        for text in [value] if isinstance(value, str) else value or ():
            if not re.fullmatch(pattern, text):
                raise click.BadParameter(f"{text!r} is not {wanted}")
        return value

    return check


_WORD = _matching(r"[\w@.,:+/-]+", "one word of letters, digits and @.,:+/-")
_OPTIONS = [
    click.option("--hosts", default=2, show_default=True, type=click.IntRange(1), help="Number of hosts."),
    click.option("--spare-hosts", default=0, type=click.IntRange(0), help="Additional hosts that replace lost ones."),
    click.option("--ranks", default=1, show_default=True, type=click.IntRange(1), help="Ranks per host."),
    click.option("--threads", default=1, show_default=True, type=click.IntRange(1), help="CPUs per rank."),
    click.option("--memory", "--mem", "memory_mib", metavar="SIZE", callback=_read_memory, help="Memory per host."),
    click.option(
        "--gpus", metavar="[TYPE:]N", callback=_matching(r"([\w.-]+:)?\d+", "N or TYPE:N"), help="GPUs per host."
    ),
    click.option(
        "--time",
        "time_s",
        default="1:00:00",
        show_default=True,
        callback=read_time_limit,
        help="Time limit: minutes, or a time such as 2h.",
    ),
    click.option(
        "--warn",
        "warn_s",
        default="120",
        show_default=True,
        type=Seconds(5),
        callback=lambda ctx, param, seconds: math.ceil(seconds),
        help="How long before the time limit the job starts to write a checkpoint: seconds, or a time such as 10m.",
    ),
    click.option("--partition", "--queue", callback=_WORD, help="Partition or queue to submit to."),
    click.option("--account", callback=_WORD, help="Account or project to charge."),
    click.option("--module", "modules", multiple=True, help="A module to load. May be given several times."),
    click.option(
        "--directive",
        "directives",
        multiple=True,
        callback=_matching(r"-[^\r\n]+", "a single line that begins with a dash"),
        help="An option that is passed unchanged to sbatch or qsub. May be given several times.",
    ),
    click.option(
        "--max-requeues",
        default=20,
        show_default=True,
        type=click.IntRange(0),
        help="Maximum number of times that the job is requeued.",
    ),
    click.option(
        "--name",
        callback=_matching(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,56}", "a name of at most 57 letters, digits and _.-"),
        help="Name of the job and its checkpoints. Default: from the driver and its arguments.",
    ),
    click.option("--checkpoint", help="Path or URL of the checkpoints. All hosts must reach it."),
    click.option("--backups", type=click.IntRange(0), help="Copies of each task's state on other hosts."),
    click.option(
        "--hang-timeout", metavar="TIME", type=Seconds(), help="Relaunch the job if no step ends within this time."
    ),
    CHECK,
    CHECK_BUDGET,
    CHECK_IGNORE,
    TORCH,
    LAUNCHER,
]


def _script_command(system: str, write: Callable[[BatchRequest], str]) -> click.Command:
    @click.pass_context
    def script(ctx: click.Context, /, name: str | None, check: bool, **options: Any) -> None:
        """Print a batch script for a driver."""
        words: Sequence[str] = ctx.obj
        if not words:
            raise click.UsageError("no driver: specify a Python file")
        if (check or options["check_ignore"]) and options["check_budget"] is None:
            options["check_budget"] = default_budget(options["time_s"])
        request = BatchRequest(python=sys.executable, driver=words, name=name or job_name(words), **options)
        if system == "pbs" and 0 < request.time_s <= request.warn_s:
            raise click.UsageError(
                f"--warn {request.warn_s} uses up all of --time ({request.time_s} s): shorten --warn"
            )
        if request.check_budget and 0 < request.time_s <= request.check_budget + request.warn_s:
            raise click.UsageError(
                f"a check of {request.check_budget:g} s and --warn {request.warn_s} use up all of --time "
                f"({request.time_s} s): shorten --check-budget or --warn"
            )
        if system == "pbs":
            _refuse_what_is_slurms(request)
        ours = {option for parameter in ctx.command.params for option in parameter.opts}
        for warning in _warnings(request, ours, is_named=name is not None):
            say(warning)
        click.echo(write(request), nl=False)

    for option in reversed(_OPTIONS):
        script = option(script)
    return click.command(
        cls=DriverCommand,
        options_metavar="[OPTIONS] DRIVER.PY [ARGUMENTS]",
        epilog=f"Example: taskgraph {system} script --hosts 4 --checkpoint /scratch/me/c driver.py > job.sh",
    )(script)


def _refuse_what_is_slurms(request: BatchRequest) -> None:
    if request.launcher == "srun":
        raise click.UsageError("--launcher srun needs Slurm: omit it to use mpirun")
    if request.gpus and ":" in request.gpus:
        raise click.UsageError(
            f"--gpus {request.gpus}: the syntax for GPU types varies between PBS sites. Pass only the number, and add "
            "the type to the script"
        )
    for directive in (one for one in request.directives if one.startswith("--")):
        raise click.UsageError(
            f"{directive!r} is not an option of qsub: write something like --directive='-l place=scatter:excl'"
        )


def job_name(words: Sequence[str]) -> str:
    """Return a name that taskgraph accepts, with room for the number of an array task. Each case has its own."""
    at = next((at for at, word in enumerate(words) if word.endswith(".py")), 0)
    stem = re.sub(r"[^A-Za-z0-9_.-]", "-", Path(words[at]).stem).lstrip("_.-")[:50] or "job"
    case = "\0".join(words[at + 1 :]).encode(errors="surrogateescape")
    return f"{stem}-{hashlib.sha256(case).hexdigest()[:6]}" if case else stem


def _warnings(request: BatchRequest, ours: set[str], *, is_named: bool) -> list[str]:
    behind = [word.partition("=")[0] for word in request.driver[1:]]
    found = [
        f"{option} comes after the driver, so it is passed to the driver. If it is for the job, put it first"
        for option in dict.fromkeys(behind)
        if option in ours
    ]
    missing = (word for word in request.driver[:1] if word.endswith(".py") and not Path(word).exists())
    found += [f"{word} does not exist here: submit the script from the directory that contains it" for word in missing]
    if request.checkpoint is not None and not is_named and (stem := job_name(request.driver[:1])) != request.name:
        found.append(
            f"the job is called {request.name}, after its arguments. To resume the checkpoints saved under another "
            f"name, such as {stem}, pass --name"
        )
    return found


slurm = click.Group("slurm", [_script_command("slurm", slurm_script)], help="Run jobs under Slurm.")
pbs = click.Group("pbs", [_script_command("pbs", pbs_script)], help="Run jobs under PBS.")
