"""The copies for one backup travel in one message, and arrive as they were."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph._native.snapshots.bundles import bundled, unbundled

frames = st.one_of(st.binary(max_size=20), st.sampled_from([b"a" * 16384, b"b" * 16385]))
copies = st.tuples(st.binary(min_size=1, max_size=20), st.lists(frames, max_size=4)).map(lambda one: [one[0], *one[1]])


def arrived(messages):
    received = [[np.frombuffer(frame, np.uint8) for frame in message] for message in messages]
    return [[bytes(frame) for frame in copy] for message in received for copy in unbundled(message)]


@given(st.lists(copies, min_size=1, max_size=8))
def test_copies_arrive_whole_and_in_order_in_one_message(sent):
    messages = bundled(sent)
    assert len(messages) == 1
    assert arrived(messages) == sent


def test_many_small_copies_are_three_frames():
    assert [len(message) for message in bundled([[b"head", b"data"]] * 10_000)] == [3]


def test_no_message_has_more_frames_than_the_transport_takes():
    sent = [[b"head", bytes([task % 256]) * 20_000] for task in range(600)]
    messages = bundled(sent)
    assert [len(message) for message in messages] == [253, 253, 103]
    assert arrived(messages) == sent


@pytest.mark.parametrize("damage", [lambda one: one[:2], lambda one: one[:3], lambda one: [*one[:2], b"x", one[3]]])
def test_a_bundle_that_does_not_fit_its_index_is_refused(damage):
    (message,) = bundled([[b"head", b"a" * 20_000], [b"head"]])
    with pytest.raises(ValueError, match="bundle"):
        unbundled(damage(message))
