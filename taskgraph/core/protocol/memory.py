"""Estimate how much memory the hosts of a graph need, and choose a way of keeping snapshots that fits into it.

At the start of a generation, each rank reports the sizes of its tasks and the free space of its host (`Room`). The root
chooses one `Level` for all ranks: three slots per task for small state, two for large state, and snapshots on disk if
even two do not fit. The root also publishes the sizes as a `Footprint`, which a recovery uses to place tasks only where
they fit (`taskgraph.core.protocol.fitting`).

Throughout this module, *live* bytes are those that tasks occupy in their own processes, as opposed to the bytes of
their snapshots in slots.
"""

from __future__ import annotations

import json
import zlib
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import field, replace

from taskgraph import thresholds
from taskgraph.config import SnapshotPlace
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.snapshot_plan import FEW_SLOTS, ON_DISK, SLOTS
from taskgraph.core.protocol.task_ranges import counted, runs, spread
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.ids import Host, Rank
from taskgraph.spelling import size


class TaskSize(NamedTuple):
    """The size of a task in bytes: `live` in its process, and `snapshot` in a slot, which excludes shared state."""

    live: int
    snapshot: int


class Room(NamedTuple):
    """The free space that a host has for tasks and their snapshots, in bytes.

    Attributes
    ----------
    memory
        The memory that was free before any task was built, capped by the job's memory limit.
    directory
        The space in the directory that contains the slots.
    shares_memory
        Whether that directory is backed by memory, so that slots count against both `memory` and `directory`.
    """

    memory: int
    directory: int
    shares_memory: bool = True

    def needed_memory(self, live: int, slots: int) -> int:
        """Return the memory needed for `live` bytes in processes and `slots` bytes in slots."""
        return live + slots * self.shares_memory

    def left(self, live: int, slots: int) -> int:
        """Return the bytes that would remain of the scarcer resource, memory or directory. A shortfall is negative."""
        memory = self.memory - self.needed_memory(live, slots)
        return min(memory, self.directory - slots) if slots else memory


class RankSizes(NamedTuple):
    """The sizes that a rank reports to the root once it has built its tasks.

    Attributes
    ----------
    tasks
        The sizes of the tasks that the rank runs, run-length encoded by `task_ranges.counted`.
    shared
        The bytes of the state that all tasks share. A host stores this state only once per boundary.
    replicated
        The part of `shared` that consists of replicated objects, of which each process holds one live copy.
    builds_backups
        Whether backups run ``init`` even if the state is large, so that they too occupy live bytes.
    is_forced
        Whether the program dictates when snapshots are taken. A snapshot then cannot be postponed until a checkpoint
        has released its slot.
    is_on_disk
        Whether an earlier generation has already switched to snapshots on disk.
    possible
        The bytes in `tasks` that snapshots store only once an epoch has changed them.
    candidates
        A sentence for messages that names the largest attributes.
    """

    rank: Rank
    room: Room
    tasks: Sequence[tuple[int, TaskSize]]
    shared: int = 0
    replicated: int = 0
    builds_backups: bool = False
    is_forced: bool = False
    is_on_disk: bool = False
    possible: int = 0
    candidates: str = ""

    @property
    def nbytes(self) -> int:
        """The total size of the rank's snapshots of one boundary, including shared state."""
        return self.shared + sum(count * one.snapshot for count, one in self.tasks)


class Level(NamedTuple):
    """How a generation keeps its snapshots.

    Attributes
    ----------
    slots
        The maximum number of snapshots per task that a host keeps, or `ON_DISK`.
    has_spare
        Whether the hosts have space for one more slot, which a checkpoint can occupy while it is being written.
    """

    slots: int = SLOTS
    has_spare: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Footprint:
    """The sizes of all tasks of a job, and the free space of its hosts.

    Attributes
    ----------
    sizes, rooms
        The size of each task, and the free space of each host. Both are empty if they are not known.
    slots, own_slots
        The number of snapshots of a task that are kept on a backup's host, and on the primary's host.
    shared, replicated, builds_backups
        The maximum of each of these `RankSizes` fields over all ranks.
    """

    sizes: tuple[TaskSize, ...] = ()
    rooms: Mapping[Host, Room] = field(default_factory=dict)
    slots: int = ON_DISK
    own_slots: int = ON_DISK
    shared: int = 0
    replicated: int = 0
    builds_backups: bool = False

    @classmethod
    def of(cls, decision: Decision, reports: Sequence[RankSizes]) -> Footprint:
        """Combine the reports of all ranks, assuming two slots per task."""
        sizes = [TaskSize(0, 0)] * len(decision.layout.replicas)
        rooms: dict[Host, Room] = {}
        for report in reports:
            for task, one in zip(decision.layout.primaries_of(report.rank), spread(report.tasks), strict=True):
                sizes[task] = one
            host = decision.host_of[report.rank]
            rooms[host] = min(rooms.get(host, report.room), report.room)
        return cls(
            sizes=tuple(sizes),
            rooms=rooms,
            slots=FEW_SLOTS,
            own_slots=FEW_SLOTS,
            shared=max(report.shared for report in reports),
            replicated=max(report.replicated for report in reports),
            builds_backups=any(report.builds_backups for report in reports),
        )

    def encode(self) -> bytes:
        """Return the value for the etcd key ``footprint``. It is compressed, because every sidecar receives it."""
        fields = {name: getattr(self, name) for name in self.__dataclass_fields__} | {"sizes": counted(self.sizes)}
        return zlib.compress(json.dumps(fields, separators=(",", ":")).encode())

    @classmethod
    def decode(cls, value: bytes) -> Footprint:
        """Decode the result of `encode`. Raises ValueError if it is invalid."""
        try:
            fields = json.loads(zlib.decompress(value))
            fields["sizes"] = spread((count, TaskSize(*one)) for count, one in fields["sizes"])
            fields["rooms"] = {host: Room(*room) for host, room in fields["rooms"].items()}
            return cls(**fields)
        except (KeyError, TypeError, AttributeError, zlib.error) as error:
            raise ValueError(f"not a footprint: {value[:80]!r}") from error


class Usage:
    """The bytes that each host needs for the primaries and backups that are placed on it.

    Attributes
    ----------
    live, slots
        For each host, the bytes in its processes and the bytes in its slots.
    """

    def __init__(self, footprint: Footprint, host_of: Mapping[Rank, Host]) -> None:
        self._footprint = footprint
        ranks = Counter(host_of.values())
        self.live = {host: count * footprint.replicated for host, count in ranks.items()}
        self.slots = dict.fromkeys(ranks, footprint.own_slots * footprint.shared)

    @classmethod
    def of(cls, footprint: Footprint, decision: Decision) -> Usage:
        """Return the usage of the layout of a generation."""
        usage = cls(footprint, decision.host_of)
        for tasks, (ranks, one) in runs(zip(decision.layout.replicas, footprint.sizes, strict=True)):
            home, *others = (decision.host_of[rank] for rank in ranks)
            usage.add(home, len(tasks) * one.live, len(tasks) * one.snapshot * footprint.own_slots)
            for host in others:
                usage.add(host, len(tasks) * one.live * footprint.builds_backups, 0)
            for host in set(others) - {home}:
                usage.add(host, 0, len(tasks) * one.snapshot * footprint.slots)
        return usage

    def add(self, host: Host, live: int, slots: int) -> None:
        """Count more bytes on a host."""
        self.live[host] += live
        self.slots[host] += slots

    def left(self, host: Host, live: int = 0, slots: int = 0) -> int:
        """Return the free space of `host` if it took `live` and `slots` more bytes. Negative if they do not fit."""
        return self._footprint.rooms[host].left(self.live[host] + live, self.slots[host] + slots)

    @property
    def tightest(self) -> Host:
        """The host with the least free space left."""
        return min(self.live, key=self.left)

    @property
    def fits(self) -> bool:
        """Whether every host has enough space."""
        return self.left(self.tightest) >= 0

    def proven(self) -> Footprint:
        """Return the footprint with each host's `Room` raised to at least what this layout uses.

        The free space is only an estimate. If the job manages to run with this layout, a lower estimate was wrong, and
        must not restrict a later recovery.
        """
        rooms = {
            host: room._replace(
                memory=max(room.memory, room.needed_memory(self.live[host], self.slots[host])),
                directory=max(room.directory, self.slots[host]),
            )
            for host, room in self._footprint.rooms.items()
        }
        return replace(self._footprint, rooms=rooms)

    def shortage(self) -> tuple[str, str]:
        """Return two phrases for a message: what the `tightest` host needs and has, and how to give it more."""
        host = self.tightest
        room, live, slots = self._footprint.rooms[host], self.live[host], self.slots[host]
        if (needed := room.needed_memory(live, slots)) <= room.memory:
            return (
                f"host {host} needs {size(slots)} of shared memory for snapshots, and has {size(room.directory)}",
                "enlarge /dev/shm (docker run --shm-size, mount -o remount,size=)",
            )
        parts = f" ({size(live)} for its tasks and {size(slots)} for snapshots)" if needed > live else ""
        return (
            f"host {host} needs {size(needed)} of memory{parts}, and has {size(max(room.memory, 0))}",
            "ask for more memory (sbatch --mem, the limit of the container)",
        )


class LevelChoice(NamedTuple):
    """The outcome of `choose`.

    Attributes
    ----------
    footprint
        None if the state is so small that it fits anywhere.
    news
        A message that explains why the job has switched to snapshots on disk. Usually empty.
    warning
        A warning that the job may run out of memory. Usually empty.
    """

    level: Level
    footprint: Footprint | None = None
    news: str = ""
    warning: str = ""


def choose(decision: Decision, reports: Sequence[RankSizes], place: SnapshotPlace, *, has_store: bool) -> LevelChoice:
    """Choose the level of a generation from the reports of all its ranks.

    `place` is the option ``snapshots``, and `has_store` is whether the job has a checkpoint store.
    """
    is_on_disk = place == "disk" or any(report.is_on_disk for report in reports)
    if not is_on_disk and sum(report.nbytes for report in reports) <= thresholds.LARGE_STATE:
        return LevelChoice(Level())

    few = Footprint.of(decision, reports)

    def usage(slots: int, own_slots: int) -> Usage:
        return Usage.of(replace(few, slots=slots, own_slots=own_slots), decision)

    if is_on_disk:
        return LevelChoice(Level(ON_DISK), usage(ON_DISK, ON_DISK).proven())
    if max(report.nbytes - report.possible for report in reports) <= thresholds.LARGE_STATE:
        small = replace(few, slots=SLOTS + has_store, own_slots=SLOTS + has_store, builds_backups=True)
        if Usage.of(small, decision).fits:
            return LevelChoice(Level(), small)

    with_spare = usage(FEW_SLOTS, FEW_SLOTS + 1)
    level = Level(FEW_SLOTS, has_spare=with_spare.fits)
    needed = with_spare if has_store and any(report.is_forced for report in reports) else Usage.of(few, decision)
    if needed.fits:
        return LevelChoice(level, needed.proven())

    (lack, remedy), candidates = needed.shortage(), max(reports, key=lambda report: report.nbytes).candidates
    if has_store and place == "auto":
        news = (
            f"snapshots do not fit into memory, so the job writes them to disk as its checkpoints: {lack}. A failure "
            f"costs the work since the last one. To keep them in memory, {remedy} or use more hosts{candidates}"
        )
        return LevelChoice(Level(ON_DISK), usage(ON_DISK, ON_DISK).proven(), news=news)
    option = (
        "snapshots='disk'" if has_store else "checkpoint=" if place == "auto" else "checkpoint= and snapshots='disk'"
    )
    warning = (
        f"the job may run out of memory: {lack}. Set {option} to keep snapshots on disk, {remedy}, or use more hosts"
    )
    return LevelChoice(level, needed.proven(), warning=warning + candidates)
