"""``taskgraph log``."""

from __future__ import annotations

import csv
import sys
from collections import defaultdict
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

import click

from taskgraph.core.record.words import counted
from taskgraph.core.snapshots.log_file import CsvLog
from taskgraph.core.snapshots.log_table import HEADER, name_in


@click.command()
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--task", type=click.IntRange(0), help="Use only the values of this task.")
@click.option(
    "--tensorboard",
    metavar="DIRECTORY",
    type=click.Path(file_okay=False, path_type=Path),
    help="Write the mean of each name in each epoch as a run for TensorBoard.",
)
def log(file: Path, task: int | None, tensorboard: Path | None) -> None:
    """Print the numbers that a job has logged as CSV, or export them for TensorBoard.

    FILE is the .csv file that the job writes with log=. While the job is unfinished, its rows are read from
    FILE.parts, and may include epochs that will be repeated.
    """
    source = CsvLog(Path(str(file.expanduser().resolve()).removesuffix(".parts")))
    try:
        if not (source.path.is_file() or source.parts.is_dir()):
            raise click.ClickException(f"{file} is not a log: pass the .csv file that a job wrote with log=")
        rows = source.rows(task)
        if tensorboard is None:
            sys.stdout.buffer.write(HEADER)
            sys.stdout.buffer.writelines(rows)
        else:
            count = _export(rows, tensorboard.expanduser())
            click.echo(f"wrote {counted(count, 'value')}; view them with: tensorboard --logdir {tensorboard}")
    except BrokenPipeError:  # click ends quietly, as `| head` expects
        raise
    except OSError as error:
        raise click.ClickException(str(error)) from None
    except ValueError as error:
        raise click.ClickException(f"{file} is not a log, or is damaged: {error}") from None


def _export(rows: Iterable[bytes], directory: Path) -> int:
    """Write an event file, and return the number of its values."""
    try:
        from tensorboard.summary import Writer
    except ImportError:
        raise click.ClickException("the export needs TensorBoard: pip install tensorboard") from None
    if any(directory.glob("*tfevents*")):
        raise click.ClickException(
            f"{directory} already contains a run, which TensorBoard would mix with this one: choose a new directory"
        )
    by_point = defaultdict[tuple[int, str], tuple[float, int]](lambda: (0.0, 0))  # a spreadsheet may sort the rows
    for cells in csv.reader(row.decode() for row in rows):
        point = int(cells[0]), name_in(cells[2])
        total, count = by_point[point]
        by_point[point] = total + float(cells[3]), count + 1
    directory.mkdir(parents=True, exist_ok=True)
    with closing(Writer(str(directory))) as writer:
        for (epoch, name), (total, count) in sorted(by_point.items()):
            writer.add_scalar(name, total / count, epoch)
    return len(by_point)
