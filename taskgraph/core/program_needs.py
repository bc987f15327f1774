"""What keepers, the supervisor and the rules for stored jobs know of a program. They cannot call its definition."""

from __future__ import annotations

from dataclasses import replace
from typing import Literal

from taskgraph.data_classes import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgramNeeds:
    """The modes of the protocol that a program runs in. The defaults are those of a graph.

    Attributes
    ----------
    recovers_in_place
        Whether the survivors of a death go on, and take its tasks over. If not, each task stays on its rank, each death
        ends the attempt, and the keepers hold the snapshots for the next one or for a last checkpoint.
    calls_engine
        Whether the program calls the engine, in place of being called by it. Such a program has worked before its job
        begins and ends together with it. It records itself for a check, and notices by itself that it has finished.
    saves_process
        Whether a snapshot holds a running function, with its environment and a summary of its source.
    takes_other_task_count
        When the tasks take their state from a checkpoint with another number of tasks. "if changed": if the user
        accepts that with ``resume="changed"``. "if other_ranks": if the job has that option.
    continues_own
        Whether a job with more epochs continues one that the same process has finished, without being told to.
    declines_replacement
        Whether the job keeps its remaining ranks after a death, since they have work under way that no snapshot holds.
    has_movable_tasks
        Whether the times of the tasks tell how to balance them, so that they may move to other ranks without a death.
    results_from
        How a final state yields the results again. "exit": the tasks' ``exit`` alone makes them. "loops": the program
        runs on from the end of its loops, and more steps extend the last one. "records": the program runs again, and
        decides by itself which of its recorded calls are still valid.
    """

    recovers_in_place: bool = True
    calls_engine: bool = False
    saves_process: bool = False
    takes_other_task_count: Literal["never", "if changed", "if other_ranks", "always"] = "never"
    continues_own: bool = True
    declines_replacement: bool = False
    has_movable_tasks: bool = True
    results_from: Literal["exit", "loops", "records"] = "exit"


OF_GRAPHS = ProgramNeeds()
OF_RUN = ProgramNeeds(saves_process=True, has_movable_tasks=False, results_from="loops")
OF_STEPS = replace(OF_RUN, recovers_in_place=False, calls_engine=True, takes_other_task_count="if other_ranks")
