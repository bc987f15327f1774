"""Define the keys of a job in etcd: their names, the transactions that write them, and the events that they stand for.

Every write is a transaction that sets some keys only if certain keys are absent (`Write`). The etcd client, called the
coordinator, adds the condition that the key ``run`` still names this attempt (`belongs`). In the other direction,
`decode_key` turns a key and its new value into one of the event classes below.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from enum import Enum
from typing import TypeAlias

from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.inventory import NO_END, HostInventory
from taskgraph.core.protocol.memory import Footprint
from taskgraph.core.protocol.reasons import Reason, decode_reason, encode_reason
from taskgraph.core.protocol.stopping import StopRequested
from taskgraph.core.protocol.tombstone import Evidence, Tombstone
from taskgraph.data_classes import dataclass
from taskgraph.ids import Epoch, Generation, Host, Rank


@dataclass(frozen=True, slots=True)
class RankDead:
    """A rank has been declared dead: its tombstone was written."""

    rank: Rank
    tombstone: Tombstone


@dataclass(frozen=True, slots=True)
class HostKnown:
    """A host holds its lease."""

    host: Host


@dataclass(frozen=True, slots=True)
class HostSilent:
    """The lease of a host has expired."""

    host: Host


@dataclass(frozen=True, slots=True)
class InventoryPublished:
    """A host has published the inventory of its snapshots, for the decision that starts `generation`."""

    generation: Generation
    inventory: HostInventory


@dataclass(frozen=True, slots=True)
class Decided:
    """A generation has begun."""

    decision: Decision


@dataclass(frozen=True, slots=True)
class MoveRequested:
    """A rank asks for `generation` to begin without a death, for example to rebalance or to retry."""

    generation: Generation
    reason: Reason


@dataclass(frozen=True, slots=True)
class Ended:
    """The job is over."""

    ending: Ending


@dataclass(frozen=True, slots=True)
class CheckpointWanted:
    """The snapshots of this boundary are to be written to a checkpoint.

    Attributes
    ----------
    at_once
        If True, write as soon as the snapshots are complete, because the job is about to end. If False, wait until the
        boundary is safe, which may take one more epoch.
    base
        See `protocol.checkpoints.Manifest.base`.
    """

    boundary: Epoch
    generation: Generation
    at_once: bool = False
    base: Name | None = None


@dataclass(frozen=True, slots=True)
class SettleRequested:
    """The job is about to stop with the checkpoint `name`, and asks each rank to *settle*.

    To settle, a rank lets its current callback return, begins no other, and records beside the checkpoint which
    callbacks have run (`taskgraph.core.checkpoints.root_stop`).
    """

    name: Name
    generation: Generation


@dataclass(frozen=True, slots=True)
class SaveRequested:
    """A rank has hit an error, and asks for a checkpoint of its last boundary before it ends the job."""

    boundary: Epoch
    generation: Generation


@dataclass(frozen=True, slots=True)
class CheckpointFailed:
    """A rank cannot write its part of a checkpoint.

    Attributes
    ----------
    why
        The reason. Empty if the rank received the request too late.
    """

    boundary: Epoch
    generation: Generation
    rank: Rank
    why: str


@dataclass(frozen=True, slots=True)
class CheckpointComplete:
    """A checkpoint is complete. `exit_status` repeats the field of that name in the checkpoint's `Manifest`."""

    name: Name
    exit_status: int = NO_END


class JobRequest(Enum):
    """What a supervisor or a user asks of the job."""

    PAUSE = "pause"
    """End this attempt at the next boundary."""
    SAVE = "save"
    """Write a checkpoint now."""
    STACKS = "stacks"
    """Make each keeper report the stack traces of the ranks on its host."""


Checkpoints: TypeAlias = (
    CheckpointWanted | CheckpointFailed | CheckpointComplete | StopRequested | SettleRequested | SaveRequested
)
JobEvent: TypeAlias = (
    RankDead
    | HostKnown
    | HostSilent
    | InventoryPublished
    | MoveRequested
    | Decided
    | Ended
    | Checkpoints
    | JobRequest
    | Footprint
)


def decode_key(key: str, value: bytes) -> JobEvent | None:
    """Return the event that a new value of a key stands for, or None. Raises ValueError if the value is invalid."""
    match key.split("/"):
        case ["dead", rank]:
            return RankDead(int(rank), Tombstone.decode(value))
        case ["hosts", host]:
            return HostKnown(host)
        case ["|holds", generation, _]:
            return InventoryPublished(int(generation), HostInventory.decode(value))
        case ["gen", _, "decision"]:
            return Decided(Decision.decode(value))
        case ["gen", generation, "move"]:
            return MoveRequested(int(generation), decode_reason(value))
        case ["status"]:
            return Ended(Ending.decode(value))
        case ["checkpoint", what, *_]:
            return _read_checkpoint(what, value)
        case ["footprint"]:
            return Footprint.decode(value)
        case ["request", what]:
            return JobRequest(what)
    return None


def _read_checkpoint(what: str, value: bytes) -> JobEvent | None:
    try:
        match what:
            case "wanted":
                boundary, generation, at_once, base = json.loads(value)
                return CheckpointWanted(
                    int(boundary), int(generation), bool(at_once), Name.read(base) if base else None
                )
            case "pause":
                rank, why, count, wait_s, is_damaged = json.loads(value)
                return StopRequested(int(rank), str(why), int(count), float(wait_s), bool(is_damaged))
            case "settle":
                name, generation = json.loads(value)
                return SettleRequested(Name.read(name), int(generation))
            case "save":
                boundary, generation = json.loads(value)
                return SaveRequested(int(boundary), int(generation))
            case "failed":
                boundary, generation, rank, why = json.loads(value)
                return CheckpointFailed(int(boundary), int(generation), int(rank), str(why))
            case "newest":
                name, _, exit_status = value.decode().partition(" ")
                return CheckpointComplete(Name.read(name), int(exit_status or NO_END))
    except TypeError as error:
        raise ValueError(f"not a checkpoint record: {value[:80]!r}") from error
    return None


def decode_deleted_key(key: str) -> JobEvent | None:
    """Return the event that the deletion of a key stands for, or None."""
    match key.split("/"):
        case ["hosts", host]:
            return HostSilent(host)
    return None


RUN = "run"
"""Contains the id of the attempt to which the job's keys belong (`protocol.attempts`)."""
STARTED = "started"
"""Written together with the first decision. Its value lists the keys that existed before that decision.

Like `RUN` and `STATUS`, it sorts after the lease keys, so a watch for these three keys can leave out the leases.
"""
STATUS = "status"
"""Contains the `Ending` of the job. Writing this key ends the job on every rank."""
PRINTED_BY = "printed-by"
"""Elects the process that prints an ending which no rank has printed yet. The first rank to create the key prints."""
WANTED = "checkpoint/wanted"
NEWEST = "checkpoint/newest"
STOP = "checkpoint/pause"
INVENTORIES = "|holds/"
"""The prefix of all inventories.

It sorts after the range of keys that all sidecars watch. Only the sidecars that may decide a recovery extend their
watch to include it.
"""
UNWATCHED = "~"
"""The prefix of the keys that no sidecar watches. Many hosts write such keys, and few processes need to read them."""
STACKS = f"{UNWATCHED}stacks/"
"""The prefix of the answers to `JobRequest.STACKS`, one for each host."""
STATUS_WANTED = f"{UNWATCHED}status-wanted"
"""When the value of this key changes, each keeper writes the status of its host under the prefix `STATUSES`."""
STATUSES = f"{UNWATCHED}statuses/"
RECORD = f"{UNWATCHED}record"
"""Contains a compressed copy of the run's record, from which another rank continues if the recorder's rank dies."""
NOTES = f"{UNWATCHED}notes/"
"""The prefix of the values that ranks compare with each other in the background. It is followed by subject and rank."""
WARNINGS = f"{UNWATCHED}warnings/"
"""The prefix of the warnings that one rank has logged on behalf of all. It is followed by a digest of the subject."""
CLOSED = f"{UNWATCHED}closed"
"""Created once the final record of a stopped job has been written. The other ranks wait for this key."""
DEPARTURE = "departure"
"""The newest early exit of a rank from a loop that any keeper has reported (`protocol.departures`)."""
DEAD = "dead/"
"""The prefix of all tombstones."""
HOSTS = "hosts/"
"""The prefix of the keys that are attached to the hosts' leases."""


def failed_key(boundary: Epoch, generation: Generation) -> str:
    """Return the key that records why a boundary has no checkpoint. The first rank that fails writes it."""
    return f"checkpoint/failed/{generation}.{boundary}"


def dead_key(rank: Rank) -> str:
    """Return the key of a rank's tombstone."""
    return f"{DEAD}{rank}"


def host_key(host: Host) -> str:
    """Return the key that exists as long as a host holds its lease."""
    return f"{HOSTS}{host}"


def host_of(key: str) -> Host | None:
    """Return the host that a lease key (`host_key`) stands for, or None for any other key."""
    host = key.removeprefix(HOSTS)
    return host if key.startswith(HOSTS) and "/" not in host else None


def stopped_key(host: Host) -> str:
    """Return the key that a host holds instead of `host_key` while all its ranks are stopped.

    Other hosts then see its lease as expired and may continue without it, but no other run can take the job's name.
    """
    return f"{HOSTS}{host}/stopped"


def inventory_key(generation: Generation, host: Host) -> str:
    """Return the key of the inventory that a host publishes for a generation."""
    return f"{INVENTORIES}{generation}/{host}"


def decision_key(generation: Generation) -> str:
    """Return the key of a generation's decision."""
    return f"gen/{generation}/decision"


@dataclass(frozen=True, slots=True)
class Write:
    """A transaction that sets the keys in `entries`, provided that no key in `absent` exists."""

    entries: Mapping[str, bytes]
    absent: tuple[str, ...]


def is_rewritten_if_lost(key: str, watches_inventories: bool = True) -> bool:
    """Return True if etcd may safely lose this key, because the sidecars that know its value would write it again.

    This holds for tombstones and inventories (`taskgraph.core.protocol.failover.Failover.resync`). A sidecar therefore
    need not wait until etcd has stored such a key durably. The exception is an inventory written by a sidecar that does
    not watch the inventories (`watches_inventories` is False), because that sidecar would not notice the loss.
    """
    return key.startswith(DEAD) or (watches_inventories and key.startswith(INVENTORIES))


def put_back(rank: Rank, tombstone: Tombstone) -> Write:
    """Return the transaction that writes the tombstone of a rank again, after etcd has lost it."""
    key = dead_key(rank)
    return Write({key: tombstone.encode()}, (key,))


def belongs(found: str | None, ours: str) -> bool:
    """Return True if attempt `ours` may write, where `found` is the value of the key ``run``."""
    return found == ours


def declare_dead(tombstone: Tombstone, hosts: tuple[Host, ...] = ()) -> Write:
    """Return the transaction that writes a tombstone for each rank of `tombstone`, unless one of them has one already.

    If the evidence is an expired lease, the lease key of each of `hosts` must also still be absent.
    """
    keys = tuple(map(dead_key, tombstone.ranks))
    return Write(dict.fromkeys(keys, tombstone.encode()), (*keys, *must_lack(tombstone.evidence, hosts)))


def must_lack(evidence: Evidence, hosts: tuple[Host, ...]) -> tuple[str, ...]:
    """Return the lease keys that must be absent for a tombstone to be written.

    A restarted keeper may have renewed the lease since it expired, and its host is then alive.
    """
    return tuple(map(host_key, hosts)) if evidence is Evidence.LEASE else ()


def reports_silent_host(write: Write) -> bool:
    """Return True if a write declares a host dead because its lease expired."""
    return any(key.startswith(HOSTS) for key in write.absent)


def publish_inventory(generation: Generation, inventory: HostInventory) -> Write:
    """Return the transaction that publishes the inventory of a host for a generation."""
    key = inventory_key(generation, inventory.host)
    return Write({key: inventory.encode()}, (key,))


def begin_generation(decision: Decision, newest: Name | None = None) -> Write:
    """Return the transaction that starts a generation, unless the job is over.

    Parameters
    ----------
    newest
        For the first generation: the newest checkpoint of earlier runs.
    """
    key = decision_key(decision.generation)
    entries = {key: decision.encode()}
    if newest is not None:
        entries[NEWEST] = str(newest).encode()
    return Write(entries, (key, *excluded_by_status()))


def request_move(asked: MoveRequested) -> Write:
    """Return the transaction that asks for a move, unless its generation has begun or the job is over."""
    key = f"gen/{asked.generation}/move"
    return Write({key: encode_reason(asked.reason)}, (key, decision_key(asked.generation), STATUS))


def request_checkpoint(wanted: CheckpointWanted) -> Write:
    """Return the transaction that requests a checkpoint."""
    base = "" if wanted.base is None else str(wanted.base)
    value = json.dumps([wanted.boundary, wanted.generation, wanted.at_once, base]).encode()
    return Write({WANTED: value}, excluded_by_decision(wanted.generation))


def request_stop(asked: StopRequested) -> Write:
    """Return the transaction that asks the job to stop early, with a checkpoint to resume from.

    Equal requests from different ranks share a key, so only the first is written. A batch system signals all ranks at
    once, and each new key would wake every sidecar.
    """
    key = f"{STOP}/{asked.count} {asked.wait_s} {asked.why}"
    return Write(
        {key: json.dumps([asked.rank, asked.why, asked.count, asked.wait_s, asked.is_damaged]).encode()}, (key,)
    )


def request_settling(asked: SettleRequested) -> Write:
    """Return the transaction that asks the ranks to settle their callbacks (see `SettleRequested`)."""
    return Write({"checkpoint/settle": json.dumps([str(asked.name), asked.generation]).encode()}, ())


def settled_prefix(asked: SettleRequested) -> str:
    """Return the prefix of the keys in which the ranks answer the request `asked`."""
    return f"{UNWATCHED}settled/{asked.generation}/{asked.name}/"


def answer_settling(asked: SettleRequested, rank: Rank, *, is_settled: bool) -> Write:
    """Return the transaction by which a rank reports that it has settled, or that a callback is still running."""
    return Write({f"{settled_prefix(asked)}{rank}": b"settled" if is_settled else b"calling"}, ())


def decode_settled(answers: Mapping[str, bytes]) -> dict[Rank, bool]:
    """Return for each rank that has answered whether it has settled."""
    return {int(key.rpartition("/")[2]): value == b"settled" for key, value in answers.items()}


def request_key(request: JobRequest) -> str:
    """Return the key of a request."""
    return f"request/{request.value}"


def ask_for(request: JobRequest, token: str = "") -> Write:
    """Return the transaction that passes a request to the job. Answers repeat `token`, to identify the request."""
    return Write({request_key(request): token.encode()}, ())


def request_save(asked: SaveRequested) -> Write:
    """Return the transaction that asks for a checkpoint before an error ends the job. The first request wins."""
    key = f"checkpoint/save/{asked.generation}"
    value = json.dumps([asked.boundary, asked.generation]).encode()
    return Write({key: value}, (key, *excluded_by_decision(asked.generation)))


def fail_checkpoint(failed: CheckpointFailed) -> Write:
    """Return the transaction that records that a rank cannot write its part of a checkpoint."""
    value = json.dumps([failed.boundary, failed.generation, failed.rank, failed.why]).encode()
    key = failed_key(failed.boundary, failed.generation)
    return Write({key: value}, (key, *excluded_by_decision(failed.generation)))


def publish_footprint(footprint: Footprint, generation: Generation) -> Write:
    """Return the transaction that publishes task sizes and host memory, for the decision of the next generation."""
    return Write({"footprint": footprint.encode()}, excluded_by_decision(generation))


def complete_checkpoint(name: Name, exit_status: int = NO_END) -> Write:
    """Return the transaction that records that a checkpoint is complete, if its generation is still the newest.

    If a newer generation exists, it was decided without knowledge of the checkpoint, and may have resumed from an
    earlier boundary. The checkpoint would then belong to an abandoned history.
    """
    value = str(name) if exit_status == NO_END else f"{name} {exit_status}"
    return Write({NEWEST: value.encode()}, excluded_by_decision(name.generation))


def excluded_by_status() -> tuple[str, ...]:
    """Return the keys that must be absent for a generation to start: the status of the job."""
    return (STATUS,)


def end_job(ending: Ending, absent: Iterable[str] = ()) -> Write:
    """Return the transaction that ends the job, unless it has ended already or a key of `absent` exists.

    Parameters
    ----------
    absent
        The result of `excluded_by_decision` or, for an error in user code, of `must_be_current`.
    """
    return Write({STATUS: ending.encode()}, (STATUS, *absent))


def excluded_by_decision(generation: Generation) -> tuple[str, ...]:
    """Return the keys that must be absent for `generation` to end the job or to write any checkpoint key.

    The only such key is the decision of the next generation.
    """
    return (decision_key(generation + 1),)


def must_be_current(rank: Rank, generation: Generation) -> tuple[str, ...]:
    """Return the keys that must be absent for an error in user code on `rank` to end the job.

    If one of the keys exists, the rank has been declared dead or `generation` is not the newest, and the error is
    dropped. The rank may have computed with memory that a restore had overwritten, and a genuine error will occur again
    in the new generation.
    """
    return (dead_key(rank), decision_key(generation + 1))
