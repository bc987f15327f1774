"""Format the findings of a check for the user."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from taskgraph.core.protocol.paths import listed, outermost
from taskgraph.core.record.words import counted
from taskgraph.testing.check import CheckRecord, Difference, Findings
from taskgraph.testing.placements import RANKS

_MOST = 8

_WAYS_OUT = """\
A failure or a resume would change the result. The first value that differs depends on state that taskgraph cannot see,
such as the random numbers of a compiled library, or an object that its pickle does not restore. Set that state in each
step (for example, seed it with the step number), create the object in each step, or define how to save it with
tg.register or tg.register_global. Uninitialized memory from np.empty also differs, which is harmless:
exclude it with {ignore} PATH."""

_UNREPEATABLE = """\
These differ between two resumes too, so the program is not deterministic: it may measure a time, or draw random
numbers without a seed. Seed them, and use {ignore} PATH for values that do not affect the result. In a graph program,
pass seed= to the Job to seed the global generators of NumPy, Python and PyTorch."""


_PLACED = """\
The result depends on which tasks share a process. The first value that differs is computed from something that belongs
to the process: a global variable or a library's random numbers that several tasks use, data that the driver draws
without a seed, or a library that communicates through MPI. Give each task its own, and create it from the task's id.
Exclude values that do not affect the result with {ignore} PATH."""

_FAILED = """\
A failure would change the result. The first value that differs depends on state that a rollback does not restore, such
as a scratch object, a file or a library's hidden state. Keep it in an attribute of the task, or set it in each epoch.
Exclude values that do not affect the result with {ignore} PATH."""


def report(found: Findings, ignore: str = "--ignore") -> Iterator[str]:
    """Yield the lines of the report. `ignore` is the option by which the user can exclude a value."""
    first = found.first
    if first.gaps:
        yield from (f"NOT PROTECTED: {text}" for text in first.gaps[:_MOST])
        return
    if first.has_checkpoint:
        yield from _of_resume(found, ignore)
    else:
        yield "The job ends after its first epoch, so there is no resume to check."
    yield from _of_placements(found, ignore)


def _of_placements(found: Findings, ignore: str) -> Iterator[str]:
    ranks = found.placements
    if ranks.placed:
        yield from ("", f"PLACEMENT: these values differ on {RANKS} ranks, without any failure", *_lines(ranks.placed))
        yield from ("", _PLACED.format(ignore=ignore))
    elif ranks.failed:
        yield from ("", "LOST STATE: these values differ after the failure of a rank", *_lines(ranks.failed))
        yield from ("", _FAILED.format(ignore=ignore))
    elif ranks.error:
        yield from ("", f"FAILED: {ranks.error}")
    elif ranks.is_compared:
        and_kill = ", and after one of them was killed" if ranks.has_killed else ""
        yield f"OK: the values are the same on {RANKS} ranks{and_kill}."
    if ranks.unchecked:
        yield f"Not checked: {ranks.unchecked}"
    unread = (path for some in found.first.results.values() for path, one in some.items() if one.digest is None)
    if found.first.early and (paths := outermost(dict.fromkeys((*found.first.timers(), *unread, *ranks.opaque)))):
        yield f"Not compared, as they may be times, or have no comparable content: {listed(paths, most=_MOST)}"


def _of_resume(found: Findings, ignore: str) -> Iterator[str]:
    first = found.first
    yield _costs(first)
    if found.lost or found.results:
        results = (f"  {text}" for text in found.results[:_MOST])
        yield from ("", "LOST STATE: these values differ after a resume", *_lines(found.lost), *results, "")
        yield _WAYS_OUT.format(ignore=ignore)
    if found.unrepeatable:
        yield from ("", "UNDECIDED", *_lines(found.unrepeatable), "", _UNREPEATABLE.format(ignore=ignore))
    is_wrong = bool(found.lost or found.results or found.unrepeatable)
    if at_once := [one for one in found.at_once if is_wrong or not one.is_opaque]:
        effect = "and may be the cause" if is_wrong else "but nothing else depends on them so far"
        yield from ("", f"These differ right after the resume, {effect}:", *_lines(at_once))
    if not is_wrong:
        steps = list(next(iter(first.states.values()), ["the end"]))
        values = len({(task, path) for task, states in first.states.items() for one in states.values() for path in one})
        verdict = "" if found.has_failed else "OK: "
        yield f"{verdict}{values} values are the same after a resume, from {steps[0]} to {steps[-1]}."
        if first.uses_steps:
            lines = counted(sum(map(len, first.printed)), "printed line")
            yield f"The same holds for {lines} and {counted(len(first.files), 'file')}."
        if found.reservation is not None:
            yield f"But the program is {found.reservation}. If you know that this does no harm, pass {ignore} PATH."
        elif not first.has_evidence():
            yield "But these steps changed nothing except counters, so this does not verify the program."
        if not (first.early and first.is_complete):
            yield "State that the program first uses in a later step is not checked; raise --steps for that."


def _costs(record: CheckRecord) -> str:
    sizes, times = [size for size, _ in record.sizes.values()], [seconds for _, seconds in record.sizes.values()]
    return (
        f"state: {sum(sizes):,} bytes in {len(sizes)} task{'s' if len(sizes) != 1 else ''}; "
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
