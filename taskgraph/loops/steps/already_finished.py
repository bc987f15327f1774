"""For ``resume="idempotent"``: end a program whose job has finished, if ``taskgraph run`` could not tell before.

The code before the loop has run by then, so the output files go back to the end of the finished run.
"""

from __future__ import annotations

from functools import partial

from taskgraph.config import Config
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.protocol.attempts import are_of_one_run
from taskgraph.core.protocol.checkpoints import Manifest, inputs_of, template_of
from taskgraph.core.stored.comparison import other_inputs
from taskgraph.core.stored.finished_run import FinishedRun, Origin
from taskgraph.core.system.host_answers import once_on_host
from taskgraph.core.system.mpi import open_communicator
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.loops.outputs.relocation import with_moved_files
from taskgraph.loops.outputs.restore import OutputFiles
from taskgraph.loops.resume.task_state import read_state
from taskgraph.loops.steps.meetings import meet_after_job
from taskgraph.notices import say


def finished_run(config: Config) -> FinishedRun | None:
    """Return the run that leaves nothing to do for a job that is about to start, or None. Each rank finds the same.

    Raises
    ------
    CheckpointError
        The store cannot be read.
    """
    if config.resume != "idempotent" or config.checkpoint is None:
        return None

    def find() -> tuple[Manifest, Origin | None] | None:
        run = FinishedRun.find(config)
        return None if run is None else (run.manifest, run.of_command)

    store = CheckpointStore(config.checkpoint, config.name, trusting=False, patience_s=config.checkpoint_timeout_s)
    found = once_on_host(("finished run", store.url, store.path), find)
    run = None if found is None else FinishedRun(store, *found)
    attempt = SupervisedAttempt.of(config.supervised)
    if run is not None and attempt is not None and are_of_one_run(run.manifest.name.run, attempt.attempt_id):
        return None  # a rank was killed after the end of the job, and the relaunch completes the program
    return run


def end_if_unchanged(run: FinishedRun, config: Config, files: OutputFiles) -> None:
    """Take the files back and raise `SystemExit`, unless something differs on any rank. All ranks call this."""
    ranks = config.num_tasks
    rank = open_communicator().rank if ranks > 1 else 0
    meet = partial(meet_after_job, ranks)
    template = template_of(rank, run.manifest.num_tasks)
    changes = run.changes_here([template]) + other_inputs(run.manifest.inputs, inputs_of(config))
    if meet("at the end of a finished job", len(changes)):
        return
    if run.manifest.final:  # an earlier state would cut the results
        state = read_state(run.store, run.manifest, template)
        state = with_moved_files(state if template == rank else state.for_new_rank())
        files.start(meet, resumes=True, is_first_rank=rank == 0)
        say(*files.restore(state.outputs, state.files, meet, is_edited=False))
        files.finish()
    files.leave()
    meet("when its files are back", 0)
    if rank == 0:
        say(run.describe())
    raise SystemExit(0)
