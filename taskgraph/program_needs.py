"""What a kind of program needs of the engine. The engine asks these questions, and never which kind it runs."""

from __future__ import annotations

from taskgraph.frozen import frozen


@frozen(kw_only=True)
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
    has_task_threads
        Whether each task runs in a thread of its own, so that MPI is called from several threads.
    may_call_mpi
        Whether the program's libraries may call MPI during a step. No background thread may drive transfers then.
    gathers_results
        Whether the engine brings the results of all tasks to the driver. Otherwise the rank of task 0 has the only one.
    insists_on_results
        Whether the results are gathered however large they are, because the driver cannot go on without them.
    sorts_log_names
        Whether the rows that a task logs in an epoch are sorted by name, because its processors run in no fixed order.
    saves_process
        Whether a snapshot holds a running function, with its environment and a summary of its source. Such a program
        rehearses its own restores.
    redivides_state
        Whether the tasks can take their state from a checkpoint with another number of tasks, if the user accepts that.
    has_task_per_rank
        Whether the tasks only stand for the ranks, which share the work by themselves. A checkpoint then fits any
        number of tasks, and their times say nothing about the load.
    declines_replacement
        Whether the job keeps its remaining ranks after a death, since they have work under way that no snapshot holds.
    returns_from_exit
        Whether ``exit`` alone makes the results of a final state. Otherwise the program runs on from there, and ends
        again by itself.
    """

    recovers_in_place: bool = True
    has_own_messages: bool = False
    calls_engine: bool = False
    has_task_threads: bool = False
    may_call_mpi: bool = True
    gathers_results: bool = False
    insists_on_results: bool = False
    sorts_log_names: bool = False
    saves_process: bool = True
    redivides_state: bool = False
    has_task_per_rank: bool = False
    declines_replacement: bool = False
    returns_from_exit: bool = False


OF_GRAPHS = ProgramNeeds(
    may_call_mpi=False, gathers_results=True, sorts_log_names=True, saves_process=False, returns_from_exit=True
)
OF_RUN = ProgramNeeds(has_task_threads=True)
OF_STEPS = ProgramNeeds(recovers_in_place=False, has_own_messages=True, calls_engine=True)
