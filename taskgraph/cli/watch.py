"""``taskgraph status`` and ``taskgraph top``: see what jobs do."""

from __future__ import annotations

import json
import os
import select
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import click

from taskgraph.cli.jobs import JOB, JOB_HELP, Found, errors, find_job, find_jobs, refresh
from taskgraph.core.record.commands import WATCHED_S
from taskgraph.core.record.words import printable, several

_JSON = click.option("--json", "as_json", is_flag=True, help="Print machine-readable JSON.")
_DRAW_S, _READ_S = 1.0, 0.25
_ROWS = 48
"""How many lines a view has that is printed once."""


@click.command(epilog=JOB_HELP)
@JOB
@_JSON
def status(job: str | None, as_json: bool) -> None:
    """List your jobs: how far each one is, its speed, its failures, and the age of its checkpoint."""
    from taskgraph.cli import view  # rich takes a tenth of a second to import

    jobs = find_jobs(job)
    refresh(jobs)
    if as_json:
        click.echo(json.dumps([view.as_json(one) for one in jobs], indent=2))
    elif jobs:
        view.show(view.jobs_table(jobs), view.console())
    else:
        click.echo(
            "You have no running jobs on this machine. To see a job that runs elsewhere, pass its checkpoint location."
        )


@click.command(epilog=JOB_HELP)
@JOB
@click.option("--once", is_flag=True, help="Print the view once and exit.")
@click.option("--all", "all_ranks", is_flag=True, help="Print the view once, with a line for each rank.")
@click.option("--host", metavar="NAME", help="Show only the ranks of this host.")
@_JSON
def top(job: str | None, once: bool, all_ranks: bool, host: str | None, as_json: bool) -> None:
    """Follow one job: its step and speed, what each rank does, and which one keeps the others waiting.

    The percentages cover about the last half minute. Press q to quit.
    """
    from taskgraph.cli import view

    found, console = find_job(job), view.console()
    if host is not None and host not in (hosts := dict.fromkeys(one.host for one in found.record.ranks)):
        raise click.BadParameter(
            printable(f"the job has no host {host!r}, only {several('host', hosts)}"), param_hint="--host"
        )
    if once or all_ranks or as_json or not console.is_interactive or not found.runs:
        refresh([found], with_ranks=True)
    else:
        with console.screen() as screen:
            _follow(found, lambda: screen.update(view.overview(found, console.height, host, console.width)))
    if as_json:
        click.echo(json.dumps(view.as_json(found, with_ranks=True), indent=2))
    else:
        view.show(view.overview(found, None if all_ranks else _ROWS, host, console.width), console)


def _follow(job: Found, draw: Callable[[], None]) -> None:
    """Draw a job again and again, until it ends or the user leaves."""
    ask_at = draw_at = 0.0
    try:
        with errors(), suppress(KeyboardInterrupt), _keys() as wait_for_key:
            while job.runs:
                if (now := time.monotonic()) >= ask_at:
                    ask_at = now + WATCHED_S / 2
                    job.ask_for_news()
                if now >= draw_at:
                    draw_at = now + _DRAW_S
                    draw()
                if wait_for_key(_READ_S if job.is_here else _DRAW_S) in (b"q", b"Q", b"\x04"):
                    return
                job.read()
    finally:
        job.withdraw()


@contextmanager
def _keys() -> Iterator[Callable[[float], bytes | None]]:
    """Yield a function that waits some seconds for a key."""
    if not sys.stdin.isatty():
        yield time.sleep
        return
    terminal = sys.stdin.fileno()
    before = termios.tcgetattr(terminal)
    tty.setcbreak(terminal)
    try:
        # A terminal that has hung up gives nothing, again and again.
        yield lambda seconds: os.read(terminal, 1) or b"q" if select.select([terminal], [], [], seconds)[0] else None
    finally:
        with suppress(termios.error):
            termios.tcsetattr(terminal, termios.TCSADRAIN, before)
