"""The numbers and ids of the attempts of a run.

A run is one execution of a job, from its first start to its end. An attempt is one start of the launcher: ``taskgraph
run`` may need several for a run. The number of the attempt forms the high bits of its generations, so no generation
number repeats, and attempts are told apart in the same way as generations.
"""

from __future__ import annotations

from taskgraph.ids import Generation

GENERATIONS = 1 << 20
"""The maximal number of generations in an attempt."""
ATTEMPTS = 1 << 12
"""The maximal number of attempts in a run: a generation has 32 bits."""


def first_generation(attempt: int) -> Generation:
    """Return the first generation of an attempt."""
    return attempt * GENERATIONS


def generations_before(generation: Generation) -> int:
    """Return how many generations the attempt had before this one. Each has ended with a failure or a move."""
    return generation % GENERATIONS


def attempt_id_of(attempt: int, run_id: str) -> str:
    """Return the id of an attempt, for the key ``run``. It differs, so each attempt fences the one before."""
    return f"{attempt:03x}{run_id}"


def are_of_one_run(attempt_id: str, other: str) -> bool:
    """Return True if two ids belong to attempts of the same run."""
    return attempt_id[3:] == other[3:]
