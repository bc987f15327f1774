"""``taskgraph report``."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

import click

from taskgraph.cli.jobs import JOB, JOB_HELP, find_job, refresh
from taskgraph.core.record.model import Record

_LIBRARIES = ("jinja2", "matplotlib", "networkx", "scipy")


@click.command(epilog=JOB_HELP)
@JOB
@click.option(
    "-o",
    "--output",
    metavar="FILE",
    type=click.Path(dir_okay=False, allow_dash=True),
    help="The file to write, or - for the standard output. Default: the name of the job, with .html.",
)
def report(job: str | None, output: str | None) -> None:
    """Write one HTML file that shows how a run went.

    It has the speed over time with failures, snapshots and checkpoints; the time of each rank; the largest variables;
    the tasks on their hosts; and the graph of a graph program. A browser opens it without a server or a network.
    """
    render, found = _renderer(), find_job(job)
    refresh([found], with_ranks=True)
    page = render(found.record).encode()
    if output == "-":
        click.echo(page, nl=False)
        return
    file = Path(output or _file_name(found.record)).expanduser()
    if file.suffix.lower() in (".json", ".py", ".pdf", ".png", ".svg") or _is_json(file):
        raise click.ClickException(
            f"-o {output}: the report is HTML, so use a file name such as {file.with_suffix('.html')}"
        )
    try:
        file.write_bytes(page)
    except OSError as error:
        raise click.ClickException(f"{file} cannot be written: {error.strerror}. Choose another file with -o") from None
    click.echo(f"wrote {file}")


def _is_json(file: Path) -> bool:
    """Return True if a file may be a record, whatever its name is."""
    if not file.is_file():
        return False
    with suppress(OSError), file.open("rb") as stream:
        return stream.read(1) == b"{"
    return False


def _renderer() -> Callable[[Record], str]:
    """Import the page only now: its libraries are optional, and take a second to load."""
    if missing := [name for name in _LIBRARIES if find_spec(name) is None]:
        raise click.ClickException(
            f"the report needs the `report` extra of taskgraph-mpi: pip install {' '.join(missing)}"
        )
    from taskgraph.cli.report.document import render

    return render


def _file_name(record: Record) -> str:
    """Return a name within the current directory, whatever the record calls its job."""
    return (re.sub(r"[^\w.-]+", "_", record.name).lstrip(".-")[:64] or "report") + ".html"
