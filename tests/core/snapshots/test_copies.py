"""What a backup does with a copy that arrives: in which order it is written, and what it may not overtake."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray

import taskgraph as tg
from taskgraph._native.channels.channel import Pump
from taskgraph.config import Config
from taskgraph.core.definition import JobDefinition
from taskgraph.core.engine.worker.control import Control
from taskgraph.core.engine.worker.worker import Worker
from taskgraph.core.protocol.decision import initial_decision
from taskgraph.core.protocol.inventory import CommitPoint, SnapshotId
from taskgraph.core.protocol.messages import Topic
from taskgraph.core.protocol.placement import Layout
from taskgraph.core.snapshots.copies import decode_copy, encode_copy
from taskgraph.core.snapshots.notes import note
from taskgraph.core.snapshots.slot_delta import Base, Delta, DeltaHead
from taskgraph.core.snapshots.snapshot_interface import NoSnapshots

KNOWN_BYTES = 40
WHOLE = Delta(
    DeltaHead(
        task=0, boundary=4, generation=0, note=note(2, -1), form=1, checksum=2, block=16384, lengths=(9,),
        base=None, runs=((0, 0, 1),), nbytes=9,
    ),
    [memoryview(b"the bytes")],
)  # fmt: skip


class Idle(tg.Task):
    def init(self, framework):
        self.x: NDArray = framework.protect("x", np.zeros(1))

    def set_epoch(self, ctx, epoch):
        pass


class Full(NoSnapshots):
    """Snapshots of a host that keeps three, of boundaries 1 to 3, and writes down what is done to it."""

    def __init__(self):
        self.done = []

    def held(self):
        return [SnapshotId(0, boundary, 0, -1) for boundary in (1, 2, 3)]

    def held_of(self, task):
        return self.held()

    def record(self, known):
        self.done.append(("record", known.safe))

    def store(self, copy):
        self.done.append(("store", copy.snapshot, copy.blocks))


class Sent(Pump):
    """The connections of a rank, of which only what is sent matters here."""

    def __init__(self):
        self.messages = []

    def protect(self, array):
        pass

    def peer(self, rank):
        pass

    def send_control(self, peer, topic, epoch, data):
        self.messages.append((peer, topic))


def test_a_commit_that_comes_with_a_copy_frees_room_before_the_copy_is_written():
    snapshots, sent = Full(), Sent()
    program = JobDefinition(Config.from_env({}, name="copies", num_tasks=1, backups=1, epochs=9), lambda task: Idle())
    decision = initial_decision({0: "a", 1: "b"}, Layout(((0, 1),)))
    program.calls_mpi = "from the main thread"  # so that no thread sends the copies
    worker = Worker(
        program,
        1,
        "b",
        decision,
        lambda epoch, codec, handlers: sent,
        snapshots,
        Control(),
    )
    orders = worker._member.adopt(decision, {0: 0}, [])
    worker._epochs.composing.adopt(decision)
    worker._epochs.balancing.adopt(decision)
    worker._execute(orders)
    sent.messages.clear()
    worker._inbox.is_computing = True
    worker._on_copy(0, encode_copy(WHOLE, CommitPoint(generation=0, safe=2, committed_called=2)).frames())
    assert snapshots.done == [("record", 2), ("store", SnapshotId(0, 4, 0), [b"the bytes"])]
    assert sent.messages == [(0, Topic.ACK)]


def test_a_copy_arrives_as_what_it_was_sent_as():
    known = CommitPoint(3, 1, 1, 40, 0)
    head = WHOLE.head._replace(note=note(2, 7), base=Base(3, 0, 5))
    arrived = decode_copy(
        [np.frombuffer(frame, "u1") for frame in encode_copy(Delta(head, WHOLE.frames), known).frames()]
    )
    assert arrived[:4] == (SnapshotId(0, 4, 0, 7), SnapshotId(0, 3, 0), known, head)
    assert bytes(arrived.blocks[0]) == b"the bytes"


@given(st.data())
def test_a_copy_that_was_damaged_or_forged_is_never_taken_for_one(data):
    lead = bytearray(encode_copy(WHOLE, CommitPoint()).lead)
    if data.draw(st.booleans()):
        lead[data.draw(st.integers(KNOWN_BYTES, len(lead) - 1))] ^= data.draw(st.integers(1, 255))
    else:
        del lead[data.draw(st.integers(0, len(lead) - 1)) :]
    with pytest.raises(ValueError, match="not a valid snapshot header"):
        decode_copy([bytes(lead)])
