"""``taskgraph checkpoint``: list checkpoints, verify them, and show and export what they contain."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import click

from taskgraph.cli.export import arrays_of, writer_of
from taskgraph.core.checkpoints.file import LOOP, OBJECTS
from taskgraph.core.checkpoints.heartbeat import find_live, first_heartbeat
from taskgraph.core.checkpoints.loading import job_at, load_checkpoint
from taskgraph.core.checkpoints.reading import Values, read_summary
from taskgraph.core.checkpoints.store import CheckpointStore, jobs_at
from taskgraph.core.checkpoints.values import bytes_of, describe, leaves
from taskgraph.core.protocol.checkpoints import Manifest, Name, in_order, number_of, rewound
from taskgraph.core.protocol.rescue import is_of_rescue
from taskgraph.errors import CheckpointDamaged, CheckpointError, TaskgraphError, UsageError

_MOST_ROWS = 30

_job = click.option("--job", help="Only checkpoints of this job.")


@click.group()
def checkpoint() -> None:
    """Inspect the checkpoints at a URL: a path, or any URL that fsspec supports."""


@checkpoint.command("list")
@click.argument("url")
@_job
def list_(url: str, job: str | None) -> None:
    """List the running job and the checkpoints, the newest last. A star marks the one that a job would resume from."""
    with _errors():
        stores = _stores(url, job)
        click.echo(f"{'':1} {'job':20} {'checkpoint':40} {'tasks':>6} {'bytes':>14} {'written':20} state")
        for store in stores:
            lives = find_live(store, first_heartbeat("", alone=True)).lives
            if lives is not None:
                click.echo(f"{'':1} {store.job:20} {'':40} {'':6} {'':14} {'':20} running {lives.describe()}")
            finished = store.finished()
            found = {name: _look(store, name) for name in store.names()}
            complete = [one for one in found.values() if isinstance(one, Manifest)]
            best = in_order(complete, finished)[:1]
            for name in _by_age(found, complete):
                row = _row(store.job, name, found[name], finished, bool(best) and best[0].name == name)
                step = _step(store, found[name])
                click.echo(row if step is None else f"{row}, step {step}")


def _step(store: CheckpointStore, found: Manifest | str) -> int | None:
    """Return the step of a checkpoint of a loop."""
    with suppress(CheckpointError):
        summary = None if isinstance(found, str) or found.final else read_summary(store, found, 0)
        return None if summary is None else summary.step
    return None


@checkpoint.command()
@click.argument("url")
@click.argument("to", metavar="NAME|STEP")
@_job
def rewind(url: str, to: str, job: str | None) -> None:
    """Make the next run resume from an earlier checkpoint: one with this name, or the last one up to this step.

    Nothing is removed until that run has written checkpoints of its own. With the name of a final state, the job counts
    as finished in that state again.
    """
    with _errors():
        store, *others = _stores(url, job)
        if others:
            raise UsageError(
                f"{url} has the jobs {', '.join(one.job for one in (store, *others))}: choose one with --job"
            )
        if (lives := find_live(store, first_heartbeat("", alone=True)).lives) is not None:
            raise UsageError(f"job {store.job!r} is running {lives.describe()}: stop it first")
        complete = [one for one in (_look(store, name) for name in store.names()) if isinstance(one, Manifest)]
        steps = {one.name: _step(store, one) for one in complete}
        places = {name: name.boundary if step is None else step for name, step in steps.items()}
        early = [one for one in in_order(complete, set()) if to.isdecimal() and places[one.name] <= int(to)]
        early = sorted((one for one in early if not one.final), key=lambda one: -places[one.name])
        chosen = next(iter(early or [one for one in complete if str(one.name) == to]), None)
        if chosen is None or not chosen.inputs:
            raise UsageError(f"job {store.job!r} cannot be rewound to {to}: see taskgraph checkpoint list {url}")
        store.complete(rewound(chosen, complete))
        if chosen.final:
            click.echo(f"the newest checkpoint of {store.job} is {chosen.name}, the final state of a finished run")
            return
        store.forget(chosen.origin)
        where = f"{'epoch' if steps[chosen.name] is None else 'step'} {places[chosen.name]}"
        click.echo(f"the next run of {store.job} resumes at {where}, from checkpoint {chosen.name}")


def _by_age(names: Iterable[Name], complete: Sequence[Manifest]) -> list[Name]:
    """Return checkpoints in the order in which they were written. A run that has completed none is the newest."""
    started = {one.name.run: one.started for one in complete}

    def age(name: Name) -> tuple[object, ...]:
        return number_of(name.run, complete), started.get(name.run, ()), name.generation, name.boundary

    return sorted(names, key=age)


def _row(job: str, name: Name, found: Manifest | str, finished: set[str], is_best: bool) -> str:
    star = "*" if is_best else ""
    if isinstance(found, str):
        return f"{star:1} {job:20} {name!s:40} {'-':>6} {'-':>14} {'-':20} {found}"
    written = datetime.fromtimestamp(found.written, UTC).strftime("%Y-%m-%d %H:%M:%S")
    state = "complete"
    if found.after_error:
        state += ", rescued" if is_of_rescue(found.name.generation) else ", after an error"
    if found.origin in finished:
        state += ", final state" if found.final else ", of a finished job"
    return f"{star:1} {job:20} {name!s:40} {found.num_tasks:>6} {sum(found.sizes):>14} {written:20} {state}"


@checkpoint.command()
@click.argument("url")
@click.argument("name", required=False)
@_job
def verify(url: str, name: str | None, job: str | None) -> None:
    """Check the files of one checkpoint, or of all, for damage.

    The exit status is 1 if one is damaged or cannot be read, or if none is complete.
    """
    good = bad = 0
    with _errors():
        for store, one in _chosen(url, job, name):
            found = _look(store, one, thoroughly=True)
            state = f"{len(found.sizes)} tasks, all intact" if isinstance(found, Manifest) else found
            good += isinstance(found, Manifest)
            bad += not isinstance(found, Manifest) and found != _INCOMPLETE
            click.echo(f"{store.job} {one}: {state}")
    sys.exit(bool(bad or not good))


@checkpoint.command()
@click.argument("url")
@click.argument("name", required=False)
@_job
@click.option("--task", type=click.IntRange(0), help="Show only this task, with all its values.")
def show(url: str, name: str | None, job: str | None, task: int | None) -> None:
    """Show the paths, shapes and sizes of the values in one checkpoint, or in all."""
    with _errors():
        for store, one in _chosen(url, job, name):
            manifest = store.manifest(one)
            if manifest is None:
                click.echo(f"{store.job} {one}: {_INCOMPLETE}")
                continue
            first = manifest.history[min(manifest.history)]
            click.echo(
                f"{store.job} {one}: boundary {one.boundary}, {manifest.num_tasks} tasks, generation {one.generation} "
                f"of run {one.run}, which started from {f'boundary {first}' if first else 'the beginning'}"
            )
            for number in range(manifest.num_tasks) if task is None else [_task_in(manifest.num_tasks, task)]:
                most = None if task is not None else _MOST_ROWS if number == 0 else 0
                click.echo("\n".join(_lines_of_task(store, manifest, number, most)))


def _lines_of_task(store: CheckpointStore, manifest: Manifest, task: int, most: int | None) -> Iterator[str]:
    """Describe the file of a task. Of a loop, list at most `most` values."""
    with store.open_task(manifest, task) as reader:
        head = reader.head
        values = Values(store, manifest, task, reader) if LOOP in head.parts or OBJECTS in head.parts else None
    if values is None:
        parts = zip(head.parts, head.lengths, strict=True)
        yield f"  task {task}: " + "; ".join(f"{part.describe()} ({length} bytes)" for part, length in parts)
        return
    where = "format 2, which only the program can read" if head.format < 3 else f"step {values._step}"
    where = f"epoch {head.boundary}" if OBJECTS in head.parts else where
    yield f"  task {task}: {where}, {sum(head.lengths):,} bytes"
    rows = [row for name, node in values._table.items() for row in leaves(name, node)]
    shown = rows if most is None else sorted(rows, key=lambda row: -bytes_of(row[1]))[:most]
    width = max((len(path) for path, _ in shown), default=0)
    for path, node in shown:
        yield f"    {f'{bytes_of(node):,}' if bytes_of(node) else '':>14}  {path:{width}}  {describe(node)}"
    if shown and len(shown) < len(rows):
        yield f"    and {len(rows) - len(shown)} more: see --task {task}"


def _task_in(num_tasks: int, task: int) -> int:
    if task >= num_tasks:
        raise UsageError(f"--task {task} is out of range: the checkpoint has tasks 0 to {num_tasks - 1}")
    return task


@checkpoint.command()
@click.argument("url")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.argument("paths", nargs=-1)
@_job
@click.option("--task", default=0, show_default=True, type=click.IntRange(0), help="The task whose values to write.")
def export(url: str, file: Path, paths: Sequence[str], job: str | None, task: int) -> None:
    """Write values of the newest checkpoint to FILE, which ends in .npz or .safetensors.

    Without PATHS, all arrays and numbers of the task are written. A single path is stripped from the names of the
    values below it: "export URL model.safetensors model" writes the state_dict of a module.
    """
    with _errors():
        write = writer_of(file)
        found = load_checkpoint(url, job)
        arrays = arrays_of(found[_task_in(len(found), task)], paths)
        left_out = write(arrays)
        click.echo(f"{file}: {len(arrays) - len(left_out)} arrays from task {task} of {found!r}")
        if left_out:
            names = ", ".join(f"{name} ({array.dtype})" for name, array in left_out.items())
            click.echo(f"{file.suffix} cannot store {names}: export to .npz to include them", err=True)


_INCOMPLETE = "incomplete: it has no manifest"


def _look(store: CheckpointStore, name: Name, *, thoroughly: bool = False) -> Manifest | str:
    """Return the manifest of a complete checkpoint, or a text that says what is wrong with it."""
    try:
        manifest = store.manifest(name)
        if manifest is None:
            return _INCOMPLETE
        store.check(manifest)
        for task in range(manifest.num_tasks if thoroughly else 0):
            with store.open_task(manifest, task) as reader:
                reader.verify()
    except CheckpointDamaged as error:
        return f"damaged: {error}"
    except CheckpointError as error:
        return f"cannot be read: {error}"
    return manifest


def _stores(url: str, job: str | None) -> list[CheckpointStore]:
    if job is None and not jobs_at(url):
        url, job = job_at(url) or (url, None)
    jobs = [job] if job is not None else jobs_at(url)
    stores = [CheckpointStore(url, name) for name in jobs]
    if job is not None and not stores[0].names():
        raise CheckpointError(f"{url} has no checkpoints of job {job!r}: see taskgraph checkpoint list {url}")
    if not stores:
        raise CheckpointError(
            f"{url} has no checkpoints: none has been written yet, or checkpoint= named another location"
        )
    return stores


def _chosen(url: str, job: str | None, name: str | None) -> Iterator[tuple[CheckpointStore, Name]]:
    """Return the checkpoints with this name, or all if the name is None."""
    chosen = [(store, one) for store in _stores(url, job) for one in sorted(store.names()) if name in (None, str(one))]
    if not chosen:
        raise CheckpointError(f"there is no checkpoint {name} at {url}: see taskgraph checkpoint list {url}")
    return iter(chosen)


@contextmanager
def _errors() -> Iterator[None]:
    """Show an error of taskgraph as one line, without a traceback."""
    try:
        yield
    except TaskgraphError as error:
        raise click.ClickException(str(error)) from error
