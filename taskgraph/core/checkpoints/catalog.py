"""Manage the checkpoints of a job in the store: complete them, remove old ones, and mark the end of the job."""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from dataclasses import replace

from taskgraph import thresholds
from taskgraph.config import Config
from taskgraph.core.checkpoints.inputs import command_line
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.protocol import checkpoints
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.history import History
from taskgraph.core.protocol.inventory import NO_END
from taskgraph.core.protocol.job_facts import NO_FACTS, JobFacts
from taskgraph.core.protocol.numerics import Numerics
from taskgraph.data_classes import dataclass
from taskgraph.errors import CheckpointDamaged, CheckpointError, CheckpointTooNew
from taskgraph.ids import Epoch

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumePoint:
    """The state from which a run starts. It is the same on every rank.

    Attributes
    ----------
    decision
        The first decision.
    run
        Identity of the run.
    newest
        The newest checkpoint, from which later generations may have to resume; None if there is none.
    where
        Says where `newest` is, and why the job starts from it.
    is_over
        Whether the job only returns the results of `newest`, and so has nothing to store.
    useless
        Checkpoints that have a manifest but are damaged.
    origin
        The `Manifest.origin` of the checkpoints that this run writes.
    numerics
        The threads and libraries that `newest` has recorded, until the start replaces them by those of this run.
    facts
        The `Manifest.facts` of this run.
    """

    decision: Decision
    run: str
    newest: checkpoints.Name | None = None
    where: str = ""
    is_over: bool = False
    useless: tuple[checkpoints.Name, ...] = ()
    origin: str
    numerics: Numerics | None = None
    facts: JobFacts = NO_FACTS


class CheckpointCatalog:
    """Writes manifests and removes old checkpoints. Not thread-safe. Its methods raise only `CheckpointError`.

    Parameters
    ----------
    run
        Identity of the run.
    resume_point
        The state from which the run started.

    Attributes
    ----------
    is_after_error
        Whether an error is about to end the job.
    was_shut_down
        Whether a task may have ended it.
    """

    def __init__(self, store: CheckpointStore, config: Config, run: str, resume_point: ResumePoint) -> None:
        self.store = store
        self.is_after_error = self.was_shut_down = False
        self._config = config
        self._arguments = command_line(config)
        self._run = run
        self._resume_point = resume_point
        self._number: int | None = None
        self._complete: dict[checkpoints.Name, checkpoints.Manifest] = {}
        self._written = self._before = resume_point.newest
        self._unreadable: set[checkpoints.Name] = set()
        self._reported: set[str] = set()
        self._failed: set[checkpoints.Name] = set()

    @property
    def is_over(self) -> bool:
        """See `ResumePoint`."""
        return self._resume_point.is_over

    @property
    def newest(self) -> checkpoints.Name | None:
        """The newest complete checkpoint in the history of this run."""
        return self._written

    def has(self, boundary: Epoch) -> bool:
        """Return True if a checkpoint of this boundary, or of a later one, is complete."""
        return self._written is not None and self._written.boundary >= boundary

    def base(self, *, final: bool = False) -> checkpoints.Name | None:
        """Return the checkpoint that the next one may build on."""
        if self._written is None:
            return None
        is_first = self._written.run != self._run
        newest = self._resumed() if is_first else self._complete.get(self._written)
        base = None if newest is None else checkpoints.base_for_next(newest, self._complete, time.time())
        if base is not None and (is_first or final) and sum(self._complete[base].sizes) <= thresholds.LARGE_BASE_BYTES:
            return None
        return base

    def _resumed(self) -> checkpoints.Manifest | None:
        """Return the checkpoint that the run started from, if it is safe to build on.

        It must belong to this user and be the newest, which nobody removes. Damage to another one may lie in its base.
        """
        try:
            self._look()
        except CheckpointError:
            return None
        ordered = checkpoints.in_order(self._complete.values(), frozenset())
        if not ordered or ordered[0].name != self._written or self._resume_point.useless:
            return None
        return ordered[0] if ordered[0].num_tasks == self._config.num_tasks else None

    def complete(
        self,
        name: checkpoints.Name,
        history: History,
        sizes: tuple[int, ...],
        *,
        base: checkpoints.Name | None = None,
        final: bool = False,
        exit_status: int = NO_END,
    ) -> None:
        """Complete a checkpoint whose files are all written: write its manifest."""
        if self._number is None:
            self._look()
            self._number = checkpoints.number_of(self._run, self._complete.values())
        manifest = replace(
            self.blank_manifest(),
            name=name,
            number=self._number,
            final=final,
            history=history,
            sizes=sizes,
            base=base if base is not None and self.store.has_changes(name) else None,
            was_shut_down=final and self.was_shut_down,
            after_error=self.is_after_error,
            exit_status=exit_status,
        )
        self.store.complete(manifest)
        self._complete[name] = manifest
        self._before, self._written = self._written, name

    def blank_manifest(self) -> checkpoints.Manifest:
        """Return what all manifests of this run have in common, with the boundary of the checkpoint it started from."""
        start = self._resume_point.newest
        return checkpoints.Manifest(
            job=self.store.job,
            num_tasks=self._config.num_tasks,
            name=checkpoints.Name(0 if start is None else start.boundary, self._run, 0),
            origin=self._resume_point.origin,
            number=0,
            inputs=checkpoints.inputs_of(self._config),
            epochs=self._config.epochs,
            final=False,
            history={},
            written=time.time(),
            sizes=(0,) * self._config.num_tasks,
            arguments=self._arguments,
            numerics=self._resume_point.numerics,
            facts=self._resume_point.facts,
        )

    def resumes_from(self, name: checkpoints.Name) -> None:
        """Note the checkpoint from which a generation resumes."""
        self._written = name

    def make_final(self) -> None:
        """Declare the newest checkpoint to be the final state of the job."""
        assert self._written is not None
        if (manifest := self.store.manifest(self._written)) is None:
            raise CheckpointError(f"{self.store.url}: checkpoint {self._written} no longer has a manifest")
        manifest = replace(manifest, final=True, was_shut_down=self.was_shut_down, exit_status=NO_END)
        self.store.complete(manifest)
        self._complete[manifest.name] = manifest

    def take_back(self, name: checkpoints.Name) -> None:
        """Remove the checkpoint that was completed last."""
        self._written = self._before
        self._complete.pop(name, None)
        self.store.remove(name)

    def _look(self) -> list[checkpoints.Name]:
        """Read new manifests. Return the names of all checkpoints of this user."""
        there = self.store.names(own=True)
        for name in there:
            if name not in self._complete and name not in self._resume_point.useless:
                try:
                    manifest = self.store.manifest(name)
                except (CheckpointDamaged, CheckpointTooNew):
                    self._unreadable.add(name)
                    continue
                if manifest is not None:
                    self._complete[name] = manifest
        self._complete = {name: manifest for name, manifest in self._complete.items() if name in there}
        return there

    def prune(self, busy: checkpoints.Name | None) -> None:
        """Remove checkpoints that are no longer needed, except `busy`, which is being written."""
        there = self._look()
        others = self.store.runs.heartbeats(lambda run: run != self._run)
        begun = {run for run, heartbeat in others.items() if heartbeat.has_begun}  # the others are being refused
        for run in begun - self._reported:  # one of the two was silent for so long that the other began
            log.warning(
                "ANOTHER RUN of job %r %s writes its checkpoints to %s as well: give one of them another name. Neither "
                "removes the checkpoints of the other; the next run of this name resumes from the run that began last",
                self.store.job,
                others[run].describe(),
                self.store.url,
            )
        self._reported |= begun
        finished, keep = self.store.finished(own=True), self._config.keep_checkpoints
        old = checkpoints.to_remove(there, self._complete.values(), self._run, busy, others.keys(), keep, finished)
        if self._config.resume == "never" and self._number is not None:  # they would keep the next run from starting
            old += [name for name in self._unreadable.intersection(there) - {*old} if name.run not in others]
        for name in old:
            self.store.remove(name)
            self._complete.pop(name, None)
        origins = {manifest.origin for manifest in self._complete.values()}
        for origin in finished - origins:
            self.store.forget(origin)
        if old:
            self.store.records.keep_notes({*origins, *others})

    def discard(self, failed: checkpoints.Name | None = None) -> None:
        """Remove the files of a checkpoint that has failed, and those that slow ranks have added to earlier ones."""
        self._failed |= {failed} if failed else set()
        with suppress(CheckpointError):
            for name in self._failed.intersection(self.store.names() if self._failed else ()):
                if self.store.manifest(name) is None:
                    self.store.remove(name)

    def end(self, busy: checkpoints.Name | None) -> None:
        """Mark the job as finished. Call this only once its final state is stored."""
        self.discard(busy)
        if self.store.names():
            self.store.finish(self._resume_point.origin)
            try:
                self.prune(None)
            except CheckpointError as error:
                log.warning("the final state is saved, but older checkpoints were not removed: %s", error)
