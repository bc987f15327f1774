"""Number the attempts of a run, so that their generations and ids never collide.

A run is one execution of a job, from its first launch to its end. An attempt is one launch of the ranks, and
``taskgraph run`` may need several attempts for one run. The attempt number forms the high bits of a generation number.
No generation number therefore repeats within a run, and the rules that keep generations apart also keep attempts apart.
"""

from __future__ import annotations

from taskgraph.ids import Generation

GENERATIONS = 1 << 20
"""The maximal number of generations in an attempt."""
ATTEMPTS = 1 << 12
"""The maximal number of attempts in a run. Together with `GENERATIONS`, it fills the 32 bits of a generation number."""


def first_generation(attempt: int) -> Generation:
    """Return the first generation of an attempt."""
    return attempt * GENERATIONS


def generations_before(generation: Generation) -> int:
    """Return how many generations of the same attempt precede `generation`. Each ended with a failure or a move."""
    return generation % GENERATIONS


def attempt_id_of(attempt: int, run_id: str) -> str:
    """Return the id of an attempt: three hexadecimal digits for its number, followed by the id of the run.

    The id is stored in the etcd key ``run``, and each write to etcd requires that key to name the writer. A new attempt
    therefore fences the previous one by storing its own id.
    """
    return f"{attempt:03x}{run_id}"


def are_of_one_run(attempt_id: str, other: str) -> bool:
    """Return True if two ids belong to attempts of the same run."""
    return attempt_id[3:] == other[3:]
