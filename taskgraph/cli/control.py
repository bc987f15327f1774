"""``taskgraph save``, ``stop`` and ``stacks``: act on a live job."""

from __future__ import annotations

import json
import math
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import click

from taskgraph.cli.jobs import JOB, JOB_HELP, POLL_S, Found, errors, find_job
from taskgraph.cli.times import Seconds
from taskgraph.core.record.commands import WATCHED_S, Answer, Verb
from taskgraph.core.record.model import Event
from taskgraph.core.record.words import duration, printable
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.watch.commands import carry_out
from taskgraph.core.watch.places import HOST
from taskgraph.errors import TaskgraphError
from taskgraph.launch.supervisor.requests import connected
from taskgraph.spelling import size

_ANSWER_S = 90.0
"""How long a job may take to answer, in seconds. Over NFS it may see a new file only after a minute."""
_TIMEOUT = click.option(
    "--timeout",
    metavar="TIME",
    default="15m",
    show_default=True,
    type=Seconds(),
    help="How long to wait. Seconds, or a time such as 10m.",
)


@click.command(epilog=JOB_HELP)
@JOB
@_TIMEOUT
@click.option("--json", "as_json", is_flag=True, help="Print machine-readable JSON.")
def save(job: str | None, timeout: float, as_json: bool) -> None:
    """Make a job write a checkpoint at its next step, and wait until it is complete. The job keeps running."""
    found = _with_checkpoints(job)
    with errors():
        for asked_at in _waiting(found, "save", timeout):
            events = (one for one in found.record.events if one.kind == "checkpoint")
            if (written := next((one for one in events if one.at - one.cost_s >= asked_at), None)) is not None:
                text = f"{printable(found.record.name)}: {_saved(found, written)}"
                click.echo(json.dumps(_as_json(found, written), indent=2) if as_json else text)
                return
    raise click.ClickException(f"{printable(found.record.name)} ended before the checkpoint was written")


@click.command(epilog=JOB_HELP)
@JOB
@_TIMEOUT
def stop(job: str | None, timeout: float) -> None:
    """Stop a job with a checkpoint at its next step, and wait until it exits. Its next run resumes from there.

    The job exits with status 75.
    """
    found = _with_checkpoints(job)
    with errors():
        for _ in _waiting(found, "stop", timeout):
            pass
    record, name = found.record, printable(found.record.name)
    if record.state == "failed":
        raise click.ClickException(f"{name} has failed: {printable(record.ending)}")
    last = [one for one in record.events if one.kind == "checkpoint"][-1:]
    if record.state == "stopped":
        click.echo(f"{name} has stopped" + "".join(f": {_saved(found, one)}" for one in last))
    else:
        click.echo(f"{name} has ended")


@click.command(epilog=JOB_HELP)
@JOB
@_TIMEOUT
def stacks(job: str | None, timeout: float) -> None:
    """Print the Python stack of each rank of a job. Identical stacks are printed once, the rarest first."""
    found = find_job(job, running=True)
    with errors():
        answer = _stacks_from_keepers(found) or found.command("stacks", min(timeout, _ANSWER_S))
    click.echo("\n".join(map(printable, answer.text.split("\n"))))


def _stacks_from_keepers(job: Found) -> Answer | None:
    """Ask the keepers of a job on this machine directly: they answer although a rank holds the GIL."""
    with suppress(TaskgraphError, OSError):
        if job.is_here and (path := job.place.read(HOST)):
            with connected(HostDir.open(Path(path.decode()))) as coordinator:
                answer = carry_out("stacks", job.record, coordinator, 0)
            return None if answer.is_refused else answer
    return None


def _with_checkpoints(job: str | None) -> Found:
    found = find_job(job, running=True)
    if not found.record.checkpoint:
        raise click.ClickException(
            f"{printable(found.record.name)} has no checkpoint location, so it cannot be saved: start it with "
            "--checkpoint or TASKGRAPH_CHECKPOINT. Ctrl-C, kill or scancel will end it without saving"
        )
    return found


def _waiting(job: Found, verb: Verb, timeout_s: float) -> Iterator[float]:
    """Give a command. Then yield, after each look at the record, when the job has taken it; until the job ends.

    Raises
    ------
    ClickException
        The checkpoint has failed, or takes too long.
    """
    until, name = time.monotonic() + timeout_s, printable(job.record.name)
    asked_at, attempt, ask_at = math.inf, None, 0.0
    try:
        while job.runs:
            if attempt != job.record.carried.attempt:  # a relaunch forgets commands
                attempt = job.record.carried.attempt
                asked_at = min(asked_at, job.command(verb, min(timeout_s, _ANSWER_S)).at)
            if (now := time.monotonic()) >= ask_at:
                ask_at = now + WATCHED_S / 2
                job.ask_for_news()
            if (failure := job.record.checkpoint_failure) is not None and failure.at >= asked_at:
                raise click.ClickException(f"{name} continues without that checkpoint: {printable(failure.text)}")
            if now > until:
                raise click.ClickException(
                    f"{name} has no checkpoint after {duration(timeout_s)}, but is still trying: 'taskgraph top' shows "
                    "what its ranks are doing"
                )
            time.sleep(POLL_S)
            job.read()
            yield asked_at
    finally:
        job.withdraw()


def _saved(job: Found, checkpoint: Event) -> str:
    step = checkpoint.where or f"{job.record.position.unit} {checkpoint.step}"
    where = f"{step} is saved at {job.record.checkpoint}"
    return printable(f"{where} ({size(checkpoint.nbytes)} in {duration(checkpoint.cost_s)})")


def _as_json(job: Found, checkpoint: Event) -> dict[str, object]:
    record = job.record
    of_job = {"name": record.name, "id": record.id, "checkpoint": record.checkpoint, "unit": record.position.unit}
    return of_job | {"step": checkpoint.step, "bytes": checkpoint.nbytes, "took_s": checkpoint.cost_s}
