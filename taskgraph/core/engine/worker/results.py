"""Deliver the return values of a graph's ``exit`` methods to the ranks that need them.

By default every rank needs them, and the results go up the commit tree and down again. With ``results="main"``, only
the rank of task 0 does, and it asks the others for theirs.

Rule: a rank that needs the results reports that its tasks have exited only once it has all of them. So whoever dies,
the job cannot end while such a rank lacks a result. A rank keeps its results through a failure, since it does not call
``exit`` again.

Large results may not fit into memory, so at first they are neither copied nor sent. Their sizes go up instead, together
with the amount of free memory. The rank at the top then accepts or refuses them. The job finishes either way.
"""

from __future__ import annotations

import json
import logging
import pickle
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NoReturn

from taskgraph import thresholds, trace
from taskgraph.core.definition import Encoded, JobDefinition
from taskgraph.core.engine.worker.control import Control
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.messages import Topic
from taskgraph.core.protocol.tree import subtree, tree_place
from taskgraph.core.system.transport import Transport
from taskgraph.core.tasks.codec import Codec
from taskgraph.errors import CannotPickle, UsageError
from taskgraph.ids import Rank, TaskId
from taskgraph.spelling import size

log = logging.getLogger(__name__)

_NO_RESULT = (
    "job.results is not available: the return value of exit of task {task} cannot be pickled: {error}. Let exit return "
    "only the data"
)


class _Undelivered:
    """Stands for a result without a pickle, so that the job still finishes. Loading it raises `UsageError`."""

    def __init__(self, why: str) -> None:
        self._why = why

    def __reduce__(self) -> tuple[Any, ...]:
        return _refuse, (self._why,)


def _refuse(why: str) -> NoReturn:
    raise UsageError(why)


class ResultExchange:
    """Collects and forwards results on one rank.

    Attributes
    ----------
    known
        The encoded results that this rank has, by task. Those of its own tasks may still share memory with the tasks.
    refusal
        Why the results are not gathered. Usually empty.
    has_undelivered
        Whether a task of this rank has returned something that cannot be sent.
    """

    def __init__(
        self, job: JobDefinition, rank: Rank, codec: Codec, transport: Transport | None, control: Control
    ) -> None:
        self._config, self._tasks, self._only_main = job.config, job.user_tasks, job.config.results == "main"
        self._rank, self._codec, self._transport, self._control = rank, codec, transport, control
        self.refusal, self.has_undelivered = "", False
        self._borrowed: set[TaskId] = set()
        self.known: dict[TaskId, Encoded] = {}

    @property
    def is_complete(self) -> bool:
        """Whether this rank has the results of all tasks."""
        return len(self.known) == len(self._decision.layout.replicas)

    @property
    def has_enough(self) -> bool:
        """Whether this rank has all the results that it needs."""
        return self._has_all or bool(self.refusal) or (self._only_main and self._main != self._rank)

    @property
    def _has_all(self) -> bool:
        return self.is_complete and not self._borrowed

    def adopt(self, decision: Decision) -> None:
        """Enter a generation, whose ranks have not seen the results yet."""
        self._decision, self._main = decision, decision.layout.primary(0)
        self._has_sent_up = self._has_sent_down = self._is_asked = False
        self._has_told = self._is_decided = False
        self._sizes: dict[TaskId, int] = {}
        self._limits: dict[Rank, int] = {}
        if not self.refusal:
            self._copy_borrowed()  # a restore is about to overwrite the tasks
        if self._only_main and self._transport is not None and self._main != self._rank:
            self._transport.peer(self._main)

    def add(self, results: Mapping[TaskId, object]) -> None:
        """Add the return values of this rank's own tasks."""
        for task, result in results.items():
            try:
                self.known[task] = [] if result is None else self._codec.encode_result(result)
                self._borrowed.add(task)
            except CannotPickle as error:
                log.error("%s", why := _NO_RESULT.format(task=task, error=error))
                self.known[task], self.has_undelivered = self._codec.encode_result(_Undelivered(why)), True
        if self._only_main and self._transport is not None and self._main == self._rank:
            for rank in self._decision.live:
                if not self._knows(self._decision.layout.primaries_of(rank)):
                    self._transport.peer(rank)
                    self._transport.send_control(rank, Topic.RESULTS, 0, b"")

    def _copy_borrowed(self) -> None:
        while self._borrowed:
            task = self._borrowed.pop()
            self.known[task][1:] = map(bytearray, self.known[task][1:])

    def receive(self, source: Rank, frames: list[Any] | bytes) -> None:
        """Handle a message: results, their sizes, the main rank's request for them, or the verdict on their size."""
        if isinstance(frames, bytes):
            match json.loads(frames or "null"):
                case None:
                    self._is_asked = True
                case [sizes, limit]:
                    self._sizes.update(sizes)
                    self._limits[source] = limit
                case refusal:
                    self._decided(refusal)
            return
        head, *long = frames
        for task, of_task in pickle.loads(head).items():
            self.known.setdefault(task, [long[frame] if isinstance(frame, int) else frame for frame in of_task])

    def pass_on(self) -> None:
        """Send the results that another rank is waiting for, if they have all arrived here."""
        if not (self.known or self._sizes):
            return
        layout, place = self._decision.layout, tree_place(self._decision.live, self._rank)
        if self._only_main and self._main != self._rank:
            if self._is_asked:
                self._send_up(self._main, layout.primaries_of(self._rank))
            return

        if self._only_main or place.parent is None:
            self._decide()
        else:
            self._send_up(place.parent, self._tasks_below(self._rank))
        if self._has_all and not (self._only_main or self._has_sent_down or self.refusal):
            self._has_sent_down = True
            for child in place.children:
                self._send(child, self.known.keys() - set(self._tasks_below(child)))

    def _sizes_of(self, tasks: Collection[TaskId]) -> dict[TaskId, int] | None:
        """Return the sizes of some results, or None if any is still unknown."""
        if not all(task in self.known or task in self._sizes for task in tasks):
            return None
        return {task: sum(map(len, self.known[task])) if task in self.known else self._sizes[task] for task in tasks}

    def _limit(self) -> int:
        """Return the largest total size of results that fits on this rank, and on those below it that need them."""
        if self.refusal:  # an earlier generation refused them, and ranks may have stopped waiting
            return 0
        held = sum(len(frame) for task in self.known.keys() - self._borrowed for frame in self.known[task])
        if not self._only_main:
            return min([held + self._control.free_memory(is_shared=True), *self._limits.values()])
        return held + self._control.free_memory(is_shared=False)

    def _decide(self) -> None:
        """On the top rank, accept or refuse the results once all their sizes are known."""
        sizes = None if self._is_decided else self._sizes_of(range(len(self._decision.layout.replicas)))
        if sizes is None:
            return
        if (total := sum(sizes.values())) <= thresholds.EAGER_RESULT_BYTES:
            self._is_decided = True
            self._copy_borrowed()
        else:
            trace.took("large results")
            limit = self._limit()
            is_accepted = self._tasks is not None and self._tasks.accepts_results(total, limit)
            self._decided("" if is_accepted else self.refusal or self._refusal(total, limit))

    def _decided(self, refusal: str) -> None:
        self._is_decided, self.refusal = True, refusal
        told = self._limits if self._only_main else tree_place(self._decision.live, self._rank).children
        for rank in told:
            assert self._transport is not None
            self._transport.send_control(rank, Topic.RESULTS, 0, json.dumps(refusal).encode())
        if not refusal and not (self._only_main and self._main != self._rank):
            self._copy_borrowed()

    def _refusal(self, total: int, limit: int) -> str:
        config = self._config
        where = "the main rank, which has" if self._only_main else "every rank, and one has"
        # As the only receiver, the main rank could also use the memory of the other ranks on its host, but no more.
        fits_main = not self._only_main and total <= limit * max(map(len, self._decision.ranks_of.values()))
        remedies = "Write them to files in exit" + (", or pass results='main'" if fits_main else "")
        saved = ". tg.load_checkpoint reads the final state" if config.given_checkpoint is not None else ""
        return (
            f"job {config.name!r} has finished, but job.results is not available: the results take {size(total)} on "
            f"{where} room for only {size(max(limit, 0))}. {remedies}{saved}"
        )

    def finish(self) -> None:
        """Wait for results that the end of the job has overtaken, which can happen on a rank without tasks."""
        while self._transport is not None and self._transport.is_receiving and not self.has_enough:
            self._transport.pump()
        self.pass_on()
        if self._transport is not None:
            self._transport.release_backlog()

    def _knows(self, tasks: Iterable[TaskId]) -> bool:
        return all(task in self.known for task in tasks)

    def _tasks_below(self, rank: Rank) -> list[TaskId]:
        layout = self._decision.layout
        return [task for below in subtree(self._decision.live, rank) for task in layout.primaries_of(below)]

    def _send_up(self, rank: Rank, tasks: Collection[TaskId]) -> None:
        """Send some results if they are small or have been accepted. Otherwise send their sizes."""
        assert self._transport is not None
        if self._has_sent_up or (sizes := self._sizes_of(tasks)) is None:
            return
        if sum(sizes.values()) > thresholds.EAGER_RESULT_BYTES and not self._is_decided:
            if not self._has_told:
                self._has_told = True
                self._transport.send_control(
                    rank, Topic.RESULTS, 0, json.dumps([[*sizes.items()], self._limit()]).encode()
                )
        elif self._knows(tasks) and not self.refusal:
            self._has_sent_up = True
            if not self._only_main:  # otherwise this rank's driver does not read them
                self._copy_borrowed()
            self._send(rank, tasks)

    def _send(self, rank: Rank, tasks: Iterable[TaskId]) -> None:
        """Send some results. A message's first frame holds their short frames, and the indexes of the long ones."""
        assert self._transport is not None
        head: dict[TaskId, list[bytearray | int]] = {}
        long: list[Any] = []
        for task in tasks:
            if len(long) + len(self.known[task]) > thresholds.FRAMES and head:
                self._transport.send_bulk(rank, Topic.RESULTS, [pickle.dumps(head, 5), *long])
                head, long = {}, []
            head[task] = []
            for frame in self.known[task]:
                if len(frame) >= thresholds.LONG_RESULT_BYTES and len(long) < thresholds.FRAMES:
                    trace.took("result sent from its own memory")
                    head[task].append(len(long))
                    long.append(frame)
                else:
                    head[task].append(bytearray(frame))
        if head:
            self._transport.send_bulk(rank, Topic.RESULTS, [pickle.dumps(head, 5), *long])
