"""Give a resumed loop the items that it would have got without the interruption."""

from __future__ import annotations

import os
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Any

from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError
from taskgraph.loops.outputs.relocation import Relocation
from taskgraph.loops.resume.marks import Mark
from taskgraph.loops.steps.items import Items
from taskgraph.loops.steps.saved_list import MOST_BYTES, SavedList, digests_of, positions_in
from taskgraph.loops.steps.variables import Variables


class Resumption(NamedTuple):
    """How a run relates to the one that has saved the state.

    Attributes
    ----------
    is_new_run
        Whether the user has started it, as opposed to a relaunch after a failure.
    is_edited
        Whether the user has changed the program or its inputs, or extends a finished job.
    option
        The value of the option ``resume``.
    moves
        The directories that have other names now.
    written_by_steps
        Returns those of some files that the job has written.
    """

    is_new_run: bool
    is_edited: bool
    option: str
    moves: Sequence[Relocation]
    written_by_steps: Callable[[Iterable[str]], Container[str]]


def record_lists(items: Items, state: Variables) -> tuple[tuple[Any, ...], ...]:
    """Return the `Mark.lists` of a loop that is about to begin."""
    records = (SavedList.of(digests_of(one, state.paths), state.pickle(list(one), MOST_BYTES)) for one in items.lists())
    return tuple(map(tuple, records))


def restore_length(items: Items, mark: Mark, run: Resumption) -> bool:
    """Give a range its saved length, unless the user may want another. Return whether that has changed it."""
    if mark.steps is None or items.length in (None, mark.steps) or run.is_edited:
        return False
    is_extended = run.is_new_run and mark.step is not None and (items.length or 0) > mark.steps
    return not is_extended and items.resize(mark.steps)


def restore_lists(items: Items, state: Variables, mark: Mark, run: Resumption) -> bool:
    """Give the lists of a loop their saved items, unless the user may want others. Return whether one has changed.

    Raises
    ------
    UsageError
        A list differs, and either its items were not saved, or it is unclear which list the user wants.
    """
    if mark.step is None:  # the loop is skipped
        items.length = items.length if run.is_edited else mark.steps
        return False
    has_changed = False
    for source, record in zip(items.lists(), mark.lists, strict=False):
        saved = SavedList(*record)
        then, now = saved.digests, digests_of(source, state.paths, items.as_saved)
        if now == then or _takes_new(source, now, then, mark, run):
            continue
        restored = _saved_items(source, positions_in(now, then), saved, state, run)
        if restored is not None and items.replace(source, restored):
            has_changed = True
        elif id(source) not in state.paths or len(now) != len(then):  # else it is restored like any variable
            raise UsageError(
                f"{_difference(now, then, mark)}. Its items cannot be restored, because only lists that pickle to at "
                f"most {MOST_BYTES >> 20} MiB are saved. Build the same list in every run, or loop over names or "
                "indices. If it depends on files that steps change, call tg.resuming() first"
            )
    return has_changed


def _takes_new(source: Sequence[Any], now: list[int], then: list[int], mark: Mark, run: Resumption) -> bool:
    if run.is_new_run and now[: len(then)] == then:  # it is longer, but perhaps only by the job's own outputs
        added = (os.fsdecode(one) for one in source[len(then) :] if isinstance(one, str | os.PathLike))
        return not run.written_by_steps(path for path in added if "\0" not in path)
    if not run.is_edited:
        return False
    if now[: mark.step] == then[: mark.step] or (run.option == "changed" and len(now) >= len(then)):
        return True
    if run.option == "keep":
        return False
    other = f", or skip {mark.step} items of the new one with resume='changed'" if len(now) >= len(then) else ""
    raise UsageError(
        f"the program or its inputs have changed, and {_difference(now, then, mark)}, which was already processed. "
        f"Continue with the saved list with resume='keep'{other}"
    )


def _saved_items(
    source: Sequence[Any], positions: list[int | None], saved: SavedList, state: Variables, run: Resumption
) -> list[Any] | None:
    copies = state.unpickle(saved.copy) if None in positions else []
    if copies is None:
        return None
    for move in run.moves:
        copies = move.copy(copies)
    return [copies[index] if at is None else source[at] for index, at in enumerate(positions)]


def _difference(now: list[int], then: list[int], mark: Mark) -> str:
    differing = (at for at, (new, old) in enumerate(zip(now, then, strict=False)) if new != old)
    length = f" has {len(now)} items instead of {len(then)}, and" if len(now) != len(then) else ""
    first = next(differing, min(len(now), len(then)))
    return f"the list of {mark.loop}{length} differs from the saved one at item {first}"
