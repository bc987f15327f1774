"""What a kind of program needs of the engine. The engine asks these questions, and never which kind it runs."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgramNeeds:
    """What the engine has to know of a program.

    Attributes
    ----------
    recovers_in_place
        Whether the survivors of a death go on, and take its tasks over. If not, each task stays on its rank, each death
        ends the attempt, and the keepers hold the snapshots for the next one or for a last checkpoint.
    has_own_messages
        Whether the ranks communicate without the engine. It then cannot see who waits for whom, and has to watch for a
        rank that comes late or leaves its loop early.
    calls_engine
        Whether the program calls the engine, in place of being called by it. Such a program has worked before its job
        begins and ends together with it. It records itself for a check, and notices by itself that it has finished.
    """

    recovers_in_place: bool = True
    has_own_messages: bool = False
    calls_engine: bool = False


OF_TASKS = ProgramNeeds()
"""The needs of a graph, and of `taskgraph.run`."""
OF_STEPS = ProgramNeeds(recovers_in_place=False, has_own_messages=True, calls_engine=True)
"""The needs of `taskgraph.steps` and `taskgraph.protect`."""


def needs_of(placement: str) -> ProgramNeeds:
    """Return the needs of a job with a placement."""
    return OF_STEPS if placement == "steps" else OF_TASKS
