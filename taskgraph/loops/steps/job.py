"""The job of a program with `taskgraph.steps`: its options, and its one task for each rank."""

from __future__ import annotations

import multiprocessing
import os
import socket
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import cache
from typing import Any

from taskgraph.config import Config, ProgramKind, from_environment
from taskgraph.core.base_job import BaseJob
from taskgraph.core.checkpoints.inputs import ARGUMENTS
from taskgraph.core.checkpoints.loading import ranks_of_checkpoint
from taskgraph.core.checkpoints.schedule import NEVER_S
from taskgraph.core.definition import JobDefinition
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.lost_time import Ledger
from taskgraph.core.protocol.pulse import JobPosition
from taskgraph.core.system.driver_source import default_name
from taskgraph.core.system.launcher import Launched, detect
from taskgraph.core.system.mpi import open_communicator
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.core.watch.console.reporter import Reporter, survival
from taskgraph.errors import UsageError
from taskgraph.notices import PREFIX
from taskgraph.state.registry.layouts import Rule, checked_rules


class StepsJob(BaseJob):
    """A job with as many tasks as ranks.

    Attributes
    ----------
    definition
        What the engine runs. The session sets it.
    position
        Returns how far the program is.
    checkpoint_steps
        The number of outermost steps between two checkpoints. None: a time decides.
    rules
        What the user has said of values for another number of ranks, by path.
    survival
        What its failures have cost, for its last line. Empty if it had none.
    has_kept_steps
        Whether this launch has resumed from a state that has the work of any step.
    """

    _kind = ProgramKind.STEPS
    definition: JobDefinition

    def __init__(self, options: Mapping[str, Any], ranks: int) -> None:
        options = dict(options)
        self.rules: dict[str, Rule] = {}
        if isinstance(other_ranks := options.get("other_ranks"), Mapping):
            self.rules, options["other_ranks"] = checked_rules(other_ranks), True
        elif not isinstance(other_ranks, int | str | None):
            raise UsageError(f"other_ranks={other_ranks!r:.60}: pass True, or rules such as {{'u': tg.split(0)}}")
        name = options.pop("name", None) or from_environment("name", os.environ) or _name_of_script()
        super().__init__(name, ranks, **options)
        config = self._config
        inputs = (ARGUMENTS,) if config.checkpoint is not None and options.get("inputs") is None else config.inputs
        # A check waits for its checkpoint before the next step. With backups that would be forever, because a
        # boundary is written once it is safe, and only the next boundary tells that.
        backups = 0 if config.check is not None else config.backups and min(config.backups, ranks - 1)
        self._config = replace(config, protect_every=1, inputs=inputs, backups=backups)
        self.checkpoint_steps = None if config.checkpoint_every == "auto" else config.checkpoint_every
        if self.checkpoint_steps is not None or config.check is not None:  # the engine would count boundaries
            self._config = replace(self._config, checkpoint_every="auto", checkpoint_every_s=NEVER_S)
        self.has_kept_steps, self.survival = False, ""
        self.position: Callable[[], JobPosition] | None = None

    def _program(self) -> JobDefinition:
        """Return the configured job."""
        return self.definition

    def _reporter(self, launched: Launched | None) -> Reporter:
        reporter = _Reporter(self._config, launched, self.position)
        reporter.job = self
        return reporter


class _Reporter(Reporter):
    job: StepsJob

    def survived(self, ledger: Ledger, position: JobPosition) -> None:
        """Note how many failures the job has survived, or that it had to begin again."""
        if self.job.has_kept_steps:
            self.job.survival = survival(ledger, position).removeprefix(PREFIX)
        else:
            again = "all repeated after the last failure, since none had been saved"
            self.job.survival = f"{position.done} steps, {again}; {ledger.lost_s:.2f} s of time lost"

    def failed(self, ending: Ending) -> None:
        """Print why the job has ended, unless ``taskgraph run`` says so when it launches the job again."""
        if not ending.lost or ending.rank is not None:
            super().failed(replace(ending, task=None, epoch=None))  # the user knows ranks and steps
        elif not from_environment("supervised", os.environ):
            advice = "A program with tg.steps survives this if 'taskgraph run' starts it"
            super().failed(replace(ending, message=f"{ending.message}. {advice}"))

    def relaunched(self, number: int, decision: object) -> None:
        """Print nothing: the loop says at which step it goes on."""


def number_of_ranks() -> int:
    """Return the number of processes of the launcher.

    Raises
    ------
    UsageError
        There are several processes, and each is an MPI world of its own.
    """
    launched = detect(os.environ)
    if multiprocessing.parent_process() is not None:
        _refuse_spawned(is_launched=launched is not None)
    ranks = 1 if launched is None else launched.size or open_communicator().size
    if ranks == 1 and "RANK" in os.environ and os.environ.get("WORLD_SIZE", "1") != "1":
        raise UsageError(
            f"WORLD_SIZE={os.environ['WORLD_SIZE']}, but no MPI launcher has started these processes, so taskgraph "
            f"cannot connect them: use 'taskgraph run --torch -n {os.environ['WORLD_SIZE']}' instead of torchrun"
        )
    return ranks


@cache
def _refuse_spawned(*, is_launched: bool) -> socket.socket | None:
    """Raise `UsageError` if a program has started its ranks by itself. The result tells its siblings of this one."""
    claim = socket.socket(socket.AF_UNIX) if is_launched else None
    with suppress(OSError):
        if claim is not None:
            claim.bind(f"\0taskgraph-{os.getuid()}-child-of-{os.getppid()}")
        if claim is not None or "RANK" not in os.environ or os.environ.get("WORLD_SIZE", "1") == "1":
            return claim
    raise UsageError(
        "tg.steps is used in processes started by multiprocessing (such as mp.spawn), which taskgraph cannot restart. "
        "Call their function directly, as worker(int(os.environ['RANK'])), and start the ranks with 'taskgraph run "
        "--torch -n N', which sets RANK, LOCAL_RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT"
    )


def will_resume(config: Config) -> bool:
    """Return whether a job finds a state when it starts.

    Raises
    ------
    UsageError
        Its checkpoint has another number of ranks, and it does not have ``other_ranks``.
    """
    ranks = ranks_of_checkpoint(config)
    attempt = SupervisedAttempt.of(config.supervised)
    return ranks is not None or (attempt is not None and attempt.has_state)


def _name_of_script() -> str:
    main = sys.modules["__main__"]
    name = getattr(main.__spec__, "name", None) or os.path.basename(getattr(main, "__file__", "")).removesuffix(".py")
    return default_name(name)
