"""Choose one thread count for all ranks of a job, and warn about other differences that may affect rounding.

Numeric libraries round differently with different numbers of threads. For a task to give the same bits on any rank and
after a resume, the count must be the same everywhere. It is the first of these that exists: the ``threads`` option, the
count that the script has set, the count of the previous attempt or of the checkpoint, the count from the environment,
or 1.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import TYPE_CHECKING, TypeVar

from taskgraph.core.checkpoints.catalog import ResumePoint
from taskgraph.core.definition import JobDefinition
from taskgraph.core.engine.site import HERE, ROOT, Site, conclude
from taskgraph.core.protocol.numerics import Numerics, differences
from taskgraph.core.rank.threads.libraries import loaded_libraries, loaded_pools
from taskgraph.core.rank.threads.limit import thread_limit
from taskgraph.core.rank.threads.script_calls import count_of_script
from taskgraph.core.record.words import counted, several
from taskgraph.core.system.cores import count_cores
from taskgraph.core.system.launcher import usable_cpus
from taskgraph.core.system.thread_variables import OPENMP, count_of_environment
from taskgraph.ids import Host

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

log = logging.getLogger(__name__)

T = TypeVar("T")

_said: set[str] = set()
"""The messages that earlier jobs of this program have printed, which are not repeated."""


class JobThreads:
    """Applies the job's thread count until `close`. All ranks create this object and call `settle` together.

    Tasks may be built before the checkpoint is known, so the count is provisional until `settle`. A program that calls
    the engine itself, as with `taskgraph.steps`, controls its own process. Its thread count is changed only if it sets
    the ``threads`` option.

    Parameters
    ----------
    communicator, site
        None for a job in one process.
    """

    def __init__(self, definition: JobDefinition, communicator: Intracomm | None, site: Site | None) -> None:
        self._needs, self._communicator, self._site = definition.config.needs, communicator, site
        self._attempt = None if site is None else site.attempt
        self._sets_count = not self._needs.calls_engine or definition.config.threads is not None
        self._setting = "threads" if self._sets_count else OPENMP
        self._asked = definition.config.threads or self._from_lowest_rank(count_of_script())
        self._of_last_launch = self._from_lowest_rank(None if self._attempt is None else self._attempt.last_numerics())
        self._of_environment = self._from_lowest_rank(
            count_of_environment(os.environ, 1 if site is None else site.ranks_here)
        )
        self._limit, self._count = ExitStack(), 0
        self._choose(self._of_last_launch)

    def settle(self, resume_point: ResumePoint, advise: Callable[[str], None]) -> ResumePoint:
        """Set the final thread count, and warn if hosts differ in ways that affect rounding.

        Return `resume_point` with the root's thread count and libraries, which checkpoints will store.
        """
        stored = self._of_last_launch or resume_point.numerics
        self._choose(stored)
        count = self._count or max((pool.get_num_threads() for pool in loaded_pools().values()), default=1)
        own = Numerics(count, loaded_libraries())
        of_root, warning = conclude(self._communicator, own, lambda ranks: (ranks[ROOT], self._warning(ranks, stored)))
        is_repeated = self._from_lowest_rank(self._attempt is not None and self._attempt.has_warned(warning))
        if self._attempt is not None:
            self._attempt.computes_with(of_root, warning)
        if self._site is None or self._site.rank == ROOT:
            if not is_repeated:
                _once(log.warning, warning)
            if stored is None:  # no advice for a resumed run, since another count would change its result
                _once(advise, self._advice(count))
        return replace(resume_point, numerics=of_root)

    def close(self) -> None:
        """Restore the thread counts that the script had before the job."""
        self._limit.close()

    def _from_lowest_rank(self, value: T | None) -> T | None:
        """Return `value` from the lowest rank on which it is truthy, or None. All ranks call this together."""
        return conclude(self._communicator, value, lambda values: next(filter(None, values), None))

    def _choose(self, stored: Numerics | None) -> None:
        count = self._asked or (stored.threads if stored else self._of_environment) or 1
        if self._sets_count and count != self._count:
            self._limit.close()
            self._limit.enter_context(thread_limit.applied(count))
            self._count = count

    def _warning(self, ranks: Sequence[Numerics], stored: Numerics | None) -> str:
        """Describe how the hosts differ from each other or from `stored`. Return "" if they do not differ."""
        of_hosts: dict[Host, Numerics] = {}
        for host, numerics in zip([HERE] if self._site is None else self._site.hosts, ranks, strict=True):
            of_hosts.setdefault(host, numerics)
        alike: dict[Numerics, list[Host]] = {}
        for host, numerics in of_hosts.items():
            alike.setdefault(numerics, []).append(host)
        places = {f"on {several('host', hosts)}": numerics for numerics, hosts in alike.items()}
        found = differences(places, thread_setting=self._setting)
        if stored is not None and (stored not in alike or not found):
            before = "in the previous launch" if self._of_last_launch else "in the checkpoint"
            # A loop does its own comparison of library versions with its checkpoint, so that difference is not reported
            # twice.
            versions = bool(found or self._of_last_launch) or not self._needs.saves_process
            found = differences({before: stored, **places}, thread_setting=self._setting, with_versions=versions)
        return f"rounding may change the result: {'; '.join(found)}" if found else ""

    def _advice(self, count: int) -> str:
        """Suggest a thread count that suits this machine's cores better.

        Return "" if `count` is suitable, or if it leaves cores idle because the user has chosen it.
        """
        ranks, cpus = 1 if self._site is None else self._site.ranks_here, usable_cpus()
        cores = count_cores(cpus)
        fitting = f"{self._setting}={max(cores // ranks, 1)}"
        if self._sets_count and count > 1 and ranks * count > len(cpus):
            return f"{ranks * count} threads share {counted(len(cpus), 'CPU')}, which can be very slow: set {fitting}"
        if count == 1 and cores >= 2 * ranks and not (self._asked or self._of_environment):
            return (
                f"the job uses {ranks} of {cores} cores, with one thread in each process: start more ranks, or set "
                f"{fitting}, which may change the last bits of the result"
            )
        return ""


def _once(say: Callable[[str], None], text: str) -> None:
    if text and text not in _said:
        _said.add(text)
        say(text)
