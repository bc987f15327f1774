"""Let the ranks of a graph agree on the level of their snapshots, before a generation takes its first one.

Sizes are known only after ``init``. A rank may have died by then, so an MPI collective cannot gather them. They travel
up the commit tree instead, and the root sends its choice (`taskgraph.core.protocol.memory`) back down.

For a task that has moved, the same messages carry the number of `on_commit` calls that its previous rank has made. The
decision's count may be too low, because a host publishes its inventory at once, even while a rank is in a call.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping, Sequence

from taskgraph.config import Config
from taskgraph.core.engine.worker.control import Control
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.memory import Footprint, Level, RankSizes, Room, TaskSize, choose
from taskgraph.core.protocol.messages import Topic
from taskgraph.core.protocol.snapshot_plan import ON_DISK
from taskgraph.core.protocol.task_ranges import counted
from taskgraph.core.protocol.tree import tree_place
from taskgraph.core.snapshots.replica import Replica, largest_attributes
from taskgraph.core.snapshots.takeover import any_overrides_became_backup
from taskgraph.core.system.memory import private_memory
from taskgraph.core.system.transport import Transport
from taskgraph.ids import Rank, TaskId

log = logging.getLogger(__name__)

TOPICS = (Topic.SIZES, Topic.LEVEL)
_NOTICEABLE = 1 << 20
"""A rank whose memory grew by fewer bytes than this while it built its tasks has no large objects. It need not save
them just to measure their size."""


class Census:
    """One rank's side of the agreement.

    Parameters
    ----------
    room
        The free space of this host. With None, task sizes are not known in advance, and the options decide.
    has_store
        Whether the job can keep its snapshots on disk.

    Attributes
    ----------
    level
        The most recently agreed level.
    calls_done
        Like `Decision.calls_done`, for the tasks that have moved away from a rank that is alive.
    is_waiting
        Whether this rank waits for the others.
    """

    def __init__(
        self,
        config: Config,
        rank: Rank,
        transport: Transport | None,
        control: Control,
        room: Room | None,
        *,
        has_store: bool,
    ) -> None:
        self._control, self._has_store = control, has_store
        self._config, self._rank, self._transport, self._room = config, rank, transport, room
        self.level = Level(ON_DISK) if has_store and config.snapshots == "disk" else Level()
        self.calls_done: list[tuple[TaskId, int]] = []
        self._made_here: dict[TaskId, int] = {}
        self.is_waiting = False
        self._private_at_start = 0 if room is None else private_memory()
        self._unprotected: dict[TaskId, int] = {}

    def adopt(self, decision: Decision, calls_made: Mapping[TaskId, int]) -> None:
        """Enter a generation, before its tasks are built. `calls_made` is the last one's `CallbackProgress.calls`."""
        self._made_here |= calls_made
        self.calls_done = [one for one in self._made_here.items() if decision.layout.primary(one[0]) != self._rank]
        self._decision, self._place = decision, tree_place(decision.live, self._rank)
        self._reports: dict[Rank, list[RankSizes]] = {}
        self._chosen: Level | None = None
        self._private_before = 0 if self._room is None else private_memory()

    def receive(self, source: Rank, topic: Topic, data: bytes) -> None:
        """Handle a message with one of `TOPICS`."""
        content, calls_done = json.loads(data)
        self.calls_done += [(task, count) for task, count in calls_done]
        if topic is Topic.LEVEL:
            self._chosen = Level(*content)
        else:
            self._reports[source] = [
                RankSizes(rank, Room(*room), [(count, TaskSize(*one)) for count, one in tasks], *rest)
                for rank, room, tasks, *rest in content
            ]

    def agree(self, primaries: Sequence[Replica]) -> Level:
        """Report the tasks that this rank runs, and wait for the level. Raises EpochAborted."""
        if self._room is None or self._transport is None:
            if self.level.slots == ON_DISK and self._place.parent is None:
                self._control.publish(Footprint(), self._decision.generation)
            return self.level
        own = self._measure(primaries, self._room)
        self.is_waiting = True
        try:
            self.level = self._exchange(own, self._transport)
        finally:
            self.is_waiting = False
        self._made_here = {}  # the hosts have recorded these calls by now, so later decisions know of them
        return self.level

    def _exchange(self, own: RankSizes, transport: Transport) -> Level:
        parent, children = self._place.parent, self._place.children
        while len(self._reports) < len(children):
            transport.pump()
        reports = [own, *(report for child in children for report in self._reports[child])]

        if parent is None:
            self._chosen = self._choose(reports)
        else:
            transport.send_control(parent, Topic.SIZES, 0, json.dumps([reports, self.calls_done]).encode())
            self.calls_done = []  # the parent sends them back, together with those of all other ranks
        while self._chosen is None:
            transport.pump()

        for child in children:
            transport.send_control(child, Topic.LEVEL, 0, json.dumps([self._chosen, self.calls_done]).encode())
        return self._chosen

    def _choose(self, reports: Sequence[RankSizes]) -> Level:
        choice = choose(self._decision, reports, self._config.snapshots, has_store=self._has_store)
        if choice.footprint is not None:
            self._control.publish(choice.footprint, self._decision.generation)
        if choice.news:
            self._control.announce_disk(choice.news)
        if self._decision.warning:
            log.warning("%s", self._decision.warning)
        if choice.warning and self._decision.is_first:
            log.warning("%s", choice.warning)
        return choice.level

    def _measure(self, primaries: Sequence[Replica], room: Room) -> RankSizes:
        config, private = self._config, private_memory()
        may_be_large = private - self._private_at_start > _NOTICEABLE
        sizes = {
            one.id: one.measure() if may_be_large or one.has_only_arrays else (one.nbytes, 0, 0) for one in primaries
        }
        replicated = max((one[2] for one in sizes.values()), default=0)

        # What `init` has allocated besides the state, such as input data, moves with the task too.
        if new := sizes.keys() - self._unprotected.keys():
            protected = replicated + sum(sizes[task][0] + sizes[task][1] for task in new)
            rest = max(private - self._private_before - protected, 0)
            self._unprotected.update(dict.fromkeys(new, rest // len(new)))

        # Data that no epoch has changed yet needs room too: it may be a buffer that is first written much later.
        possible = {one.id: sum(one.attributes.candidates().values()) if one.attributes else 0 for one in primaries}
        tasks = [
            TaskSize(own + shared + self._unprotected[task], own + possible[task])
            for task, (own, shared, _) in sorted(sizes.items())
        ]
        return RankSizes(
            self._rank,
            room,
            counted(tasks),
            shared=replicated + max((one[1] for one in sizes.values()), default=0),
            replicated=replicated,
            builds_backups=config.lazy_backups == 0 or any_overrides_became_backup(),
            is_forced=bool(config.snapshot_grid or config.max_lost_s),
            is_on_disk=self.level.slots == ON_DISK,
            possible=sum(possible.values()),
            candidates=largest_attributes(primaries),
        )
