"""Mutations: each leaves out one rule of recovery, and the simulator has to detect that.

A rule is a named function of `core.protocol`, or of compiled code. A mutation has the name of this function, and
replaces it wherever it is used.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from taskgraph.core.protocol import (
    agreement,
    contacts,
    ending,
    etcd_keys,
    failover,
    fitting,
    halting,
    history,
    member,
    messages,
    moves,
    on_disk,
    outage,
    placement,
    replication,
    rescue,
    resume,
    rollback,
    shared_pieces,
    snapshot_plan,
    strides,
)
from taskgraph.core.protocol.inventory import NO_END, SnapshotId
from taskgraph.core.protocol.messages import Fate
from taskgraph.core.protocol.snapshot_plan import SnapshotPlan
from tests.simulator import main_thread


@dataclass(frozen=True, slots=True)
class Mutation:
    """A rule that is left out.

    Attributes
    ----------
    rule
        The rule in words.
    instead
        The functions that implement the rule, each with its replacement.
    seed
        A seed whose schedule fails without the rule.
    """

    rule: str
    instead: dict[Callable[..., Any], Callable[..., Any]]
    seed: int


def _some_tasks(boundary: int, plan: SnapshotPlan, tasks: tuple[int, ...]) -> tuple[int, ...]:
    return tuple(task for task in tasks if boundary % ((plan.every or 1) + task % 2) == 0)


def _by_tag(message: main_thread.Message, own: int, tag_bits: int) -> int:
    return own if (message.generation - own) % 2**tag_bits == 0 else message.generation


def _newest_only(own: list[SnapshotId], safe: int, boundary: int) -> list[SnapshotId]:
    return [slot for slot in own if slot.boundary == boundary]


def _first_live(replicas: Sequence[int], host_of: Mapping[int, str], holding: object, load: object) -> int:
    return next(rank for rank in (*replicas, *host_of) if rank in host_of)


MUTATIONS = {
    "in_current_history": Mutation(
        "snapshots of an abandoned history do not count",
        {history.in_current_history: lambda b, w, history: True},
        104,
    ),
    "may_act": Mutation(
        "ranks below the floor change nothing", {messages.may_act: lambda generation, floor: True}, 1855
    ),
    "due": Mutation("all tasks take snapshots at the same boundaries", {replication.due: _some_tasks}, 0),
    "has_room": Mutation(
        "a host keeps no more snapshots of a task than it has slots",
        {replication.has_room: lambda kept, slots: True},
        5,
    ),
    "fills_slots": Mutation(
        "a rank that may lack a slot for a paced snapshot is told what is safe",
        {snapshot_plan.fills_slots: lambda chosen, safe, committed, slots: False},
        88,
    ),
    "to_refill": Mutation(
        "a new backup receives all snapshots from the safe boundary on", {replication.to_refill: _newest_only}, 414199
    ),
    "ends_job": Mutation(
        "a rescue never writes the boundary at which a loop ends", {rescue.ends_job: lambda decision: False}, 3
    ),
    "is_duplicate": Mutation(
        "a complete snapshot is not written again", {replication.is_duplicate: lambda whole: False}, 40
    ),
    "has_base": Mutation("a change is applied only to its base", {replication.has_base: lambda base, whole: True}, 2),
    "resumes_at": Mutation(
        "committed continues from what the snapshot records",
        {member.resumes_at: lambda recorded, safe: max(safe, 0)},
        53,
    ),
    "must_lack": Mutation(
        "a host that has renewed its lease is not declared silent",
        {etcd_keys.must_lack: lambda evidence, hosts: ()},
        980,
    ),
    "may_report_silent": Mutation(
        "a sidecar reports neither its own host as silent, nor any host after a sleep",
        {failover.may_report_silent: lambda own, host, may_have_slept: True},
        3,
    ),
    "status_of_dead": Mutation(
        "a rank that was declared dead exits with 0 only if others continue",
        {ending.status_of_dead: lambda listed, ending: 0},
        366,
    ),
    "must_be_current": Mutation(
        "an error of an old generation is dropped",
        {etcd_keys.must_be_current: lambda rank, generation: ()},
        1962,
    ),
    "is_old": Mutation(
        "a rank drops the messages of a generation that is over",
        {messages.is_old: lambda own, message, is_over: message < own},
        19,
    ),
    "is_cut_off": Mutation(
        "a rank that is cut off learns that its generation is over",
        {messages.is_cut_off: lambda own, message, listed: False, replication.to_fence: lambda *arguments: ()},
        75,
    ),
    "first_is_held": Mutation(
        "the first boundary counts as held by every task", {resume.first_is_held: lambda safe, first: False}, 18
    ),
    "is_lost": Mutation(
        "a task is lost when all its hosts are gone", {resume.is_lost: lambda hosts, live: False}, 2593
    ),
    "newer": Mutation(
        "the newest complete checkpoint counts if memory has no newer boundary",
        {resume.newer: lambda cut, checkpoint: cut},
        96,
    ),
    "Restore": Mutation(
        "rebuilt tasks are filled from the checkpoint that the decision names",
        {main_thread.source_of: lambda action: None},
        96,
    ),
    "dispatch": Mutation(
        "the generation of a message is in its header, not in its tag", {main_thread.generation_of: _by_tag}, 73
    ),
    "newest_committed": Mutation(
        "an epoch counts only once it is committed",
        {resume.newest_committed: lambda before, inventories, safe: 10**9},
        1634,
    ),
    "early": Mutation("a message of a newer generation is kept", {messages.early: lambda message: Fate.DRAIN}, 0),
    "belongs": Mutation("a run writes only its own keys", {etcd_keys.belongs: lambda found, ours: True}, 5333),
    "is_lasting": Mutation(
        "an answer that etcd may still forget does not count", {outage.is_lasting: lambda said_in, read_in: True}, 50
    ),
    "lost_tombstones": Mutation(
        "tombstones that etcd has lost are written again", {failover.lost_tombstones: lambda known, written: []}, 65791
    ),
    "excluded_by_status": Mutation(
        "no generation starts once the job has ended", {etcd_keys.excluded_by_status: lambda: ()}, 2882
    ),
    "excluded_by_decision": Mutation(
        "a generation with a successor neither ends the job nor completes a checkpoint",
        {etcd_keys.excluded_by_decision: lambda g: ()},
        1236,
    ),
    "answers_with_status": Mutation(
        "a host that knows that the job is over answers a tombstone with the status",
        {failover.answers_with_status: lambda over, newest: False},
        16,
    ),
    "has_snapshot": Mutation(
        "a task moves only to a host that holds its snapshot",
        {moves.has_snapshot: lambda host, holding: True, placement.new_primary: _first_live},
        4,
    ),
    "oldest_for_move": Mutation(
        "a move goes back at most to the safe boundary", {moves.oldest_for_move: lambda safe, resumed: 0}, 244
    ),
    "may_finish": Mutation(
        "a stride is reported only when the one before is committed",
        {strides.may_finish: lambda start, committed: True},
        12,
    ),
    "known_committed": Mutation(
        "an epoch that a rank has entered proves only the commits a lookahead earlier",
        {strides.known_committed: lambda entered, lookahead: entered},
        905,
    ),
    "error_counts": Mutation(
        "an error counts only when all earlier epochs are committed",
        {strides.error_counts: lambda epoch, committed: True},
        224,
    ),
    "lockstep_until": Mutation("epochs are repeated in lockstep", {strides.lockstep_until: lambda repeat: 0}, 158),
    "has_reached": Mutation(
        "a rank agrees to an end only when it has reached it", {halting.has_reached: lambda end, progress: True}, 19469
    ),
    "has_overrun": Mutation(
        "the job goes back if a rank has run past its end", {halting.has_overrun: lambda end, progress: False}, 6
    ),
    "may_move": Mutation("nothing moves where the job ends", {moves.may_move: lambda exit_status: True}, 164),
    "may_save": Mutation(
        "replicas agree before their snapshot", {agreement.may_save: lambda boundary, agreed: True}, 283
    ),
    "group_contacts": Mutation(
        "a rank listens to the ranks with which it compares replicas",
        {contacts.group_contacts: lambda decision, rank, objects: set()},
        285,
    ),
    "pause_s": Mutation("each retry waits longer than the one before", {rollback.pause_s: lambda tries: 1}, 363),
    "has_tries_left": Mutation(
        "the number of retries is limited", {rollback.has_tries_left: lambda tries, retries: True}, 362
    ),
    "has_progressed": Mutation(
        "progress renews the retries", {rollback.has_progressed: lambda last, epoch, safe: False}, 361
    ),
    "is_other_epoch": Mutation(
        "failing in the same epoch is no progress", {rollback.is_other_epoch: lambda last, epoch: True}, 2292
    ),
    "has_newer_snapshot": Mutation(
        "progress needs a newer safe snapshot", {rollback.has_newer_snapshot: lambda last, safe: True}, 606
    ),
    "may_retry": Mutation(
        "a rank with unprotected state refuses a retry", {rollback.may_retry: lambda is_protected: True}, 381
    ),
    "stays_postponed": Mutation(
        "a postponed error is dropped when another request wins",
        {rollback.stays_postponed: lambda epoch, repeat, is_new_attempt: True},
        1669,
    ),
    "has_effects": Mutation(
        "a job that records runs no callback and writes no checkpoint",
        {rollback.has_effects: lambda recording: True},
        365,
    ),
    "is_bystander": Mutation(
        "other tasks that fail do not end a recording",
        {rollback.is_bystander: lambda recording, task, epoch: False},
        365,
    ),
    "first_error": Mutation(
        "a job that records ends with its first error",
        {rollback.first_error: lambda reason, note: ending.Ending(status=1, message=note)},
        365,
    ),
    "is_safe": Mutation(
        "on disk, a boundary is safe only if its checkpoint is complete",
        {on_disk.is_safe: lambda is_complete, is_last: True},
        520,
    ),
    "may_publish": Mutation(
        "a write that its rank has stopped waiting for is not published",
        {on_disk.may_publish: lambda is_abandoned: True},
        526,
    ),
    "recorded_status": Mutation(
        "a checkpoint records that a task has ended the job",
        {on_disk.recorded_status: lambda exit_status, ran_out: NO_END},
        522,
    ),
    "is_durable": Mutation(
        "a job that goes from memory to disk writes its boundary first",
        {on_disk.is_durable: lambda decision: True},
        522,
    ),
    "primary_fits": Mutation("a task goes only where it fits", {fitting.primary_fits: lambda left: True}, 521),
    "backup_fits": Mutation("a backup goes only where it fits", {fitting.backup_fits: lambda left: True}, 460),
    "has_pieces": Mutation(
        "a copy is stored only when its host has its pieces", {shared_pieces.has_pieces: lambda digests, held: True}, 9
    ),
    "is_next": Mutation(
        "a copy does not overtake one that waits for pieces", {shared_pieces.is_next: lambda task, waiting: True}, 4651
    ),
    "may_ask": Mutation(
        "a backup asks for the pieces that its host lacks", {shared_pieces.may_ask: lambda boundary, saved: False}, 11
    ),
    "is_restorable": Mutation(
        "a host publishes no snapshot whose pieces are gone",
        {shared_pieces.is_restorable: lambda digests, held: True},
        9,
    ),
}


@contextmanager
def applied(mutation: Mutation) -> Iterator[None]:
    """Replace the functions of a rule wherever they are used, inside a ``with`` block."""
    places = [
        (module, name, value)
        for module_name, module in list(sys.modules.items())
        if module_name.startswith(("taskgraph.core.protocol", "taskgraph.core.engine.worker", "tests.simulator"))
        and module_name != __name__
        for name, value in list(vars(module).items())
        if callable(value) and value in mutation.instead
    ]
    for module, name, value in places:
        setattr(module, name, mutation.instead[value])
    try:
        yield
    finally:
        for module, name, value in places:
            setattr(module, name, value)
