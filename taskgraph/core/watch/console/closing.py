"""The lines that follow from the record of a run: a long boundary, and where the time went."""

from __future__ import annotations

from taskgraph.core.record.model import Event, Record, Times
from taskgraph.core.record.stragglers import find_stragglers
from taskgraph.core.record.words import duration, percent, printable
from taskgraph.notices import notice
from taskgraph.spelling import size


def shares(times: Times) -> str:
    """Return ``81 % computing, 17 % waiting, 2 % saving``, and the share that is lost if there is any."""
    parts = {"computing": times.computing_s, "waiting": times.waiting_s, "saving": times.saving_s}
    parts |= {"lost to failures": times.lost_s} if times.lost_s else {}
    return ", ".join(f"{percent(times.share(seconds))} {what}" for what, seconds in parts.items())


def summary(record: Record) -> list[str]:
    """Return the closing lines of a job: where its time went, and who has kept the others waiting.

    A job with failures ends with their cost instead. Its samples stem from several placements of its tasks.
    """
    if record.failures or not record.time.samples:
        return []
    stragglers = find_stragglers(record.ranks)
    lines = [
        f"{duration(record.running_s)} in total: {shares(record.time)}",
        *([str(stragglers)] if stragglers else []),
    ]
    return [notice(line) for line in lines]


def long_boundary(event: Event, record: Record) -> str:
    """Return the message for a boundary that has held the job up."""
    where = printable(event.where) or f"{record.position.unit} {event.step}"
    line = notice(f"saving the state at {where} took {duration(event.cost_s)}")
    largest = ", ".join(f"{printable(one.name)} ({size(one.nbytes)})" for one in record.variables[:3])
    advice = {
        "tg.steps": "List those that the next step does not need in scratch=",
        "tg.run": "Pass those that the next step does not need to tg.scratch",
        "graph": "Protect only what a later epoch needs",
    }
    return f"{line}; the largest variables are {largest}. {advice[record.kind]}" if largest else line
