"""Records whose texts try to be something else, for the tests of the report."""

from __future__ import annotations

from dataclasses import replace

from taskgraph.core.record.model import Channel, Event, Variable
from tests.helpers.records import simulated_record

NAMES = [
    "</script><b>x</b>",
    "$x$ and $\\nosuch{$",
    "größe 温度 🔥",
    "\"'><img src=http://127.0.0.1:9/x onerror=alert(1)>",
    "</title></svg></style><!-- {{ 7 * 7 }} &amp;",
]


def record_with_names(names=NAMES):
    """Return a record in which each of these is a host, a variable, a tag, and a part of all other texts."""
    record = simulated_record(len(names), slow=[0], seconds=100, kind="graph", state="failed")
    text = " ".join(names)
    failure = Event(kind="failure", at=record.began_at + 50, step=9, cost_s=1, text=text, details=((text, text),))
    return replace(
        record,
        name=text,
        command=text,
        ending=text,
        position=replace(record.position, unit=names[0], name=text),
        events=(*record.events, failure),
        ranks=tuple(replace(rank, host=name) for rank, name in zip(record.ranks, names, strict=True)),
        variables=tuple(Variable(name, 8) for name in names),
        channels=tuple(Channel(task, 0, name) for task, name in enumerate(names)),
    )
