"""Values that come before their epoch has begun, or before their receiver has composed it."""

from __future__ import annotations

import pytest

from taskgraph._native.channels.channel import EpochRunner, InboundChannel, Processor
from taskgraph.core.tasks.codec import Codec
from taskgraph.ids import ChannelId


def test_a_value_of_an_older_epoch_that_is_about_to_be_run_again_is_kept_for_it():
    got = []
    epoch = EpochRunner(Codec())
    epoch.begin(3)
    epoch.close()  # a failure: all go back to epoch 1, and another rank is there first
    epoch.accept(7, 1, "early")
    inbound = InboundChannel(epoch, ChannelId(0, 1, "x"), 7)
    epoch.connect(0, [Processor(1, 0, lambda ins, outs: got.append(ins[0].get()), (inbound,), ())], lambda task: None)
    epoch.begin(1)
    epoch.run()
    assert got == ["early"]


GRAPHS = {
    "the same one": [["a"], ["b"]],
    "another order": [["b"], ["a"]],
    "one processor": [["b", "a"]],
    "a new channel": [["a"], ["b", "new"]],
}


@pytest.mark.parametrize("same_ends", [True, False], ids=["the same ends", "new ends"])
@pytest.mark.parametrize("graph", GRAPHS)
def test_a_value_that_comes_before_its_receiver_has_composed_reaches_the_graph_of_this_epoch(graph, same_ends):
    got: list[object] = []
    epoch = EpochRunner(Codec())
    ends: dict[str, InboundChannel] = {}

    def compose(graph):
        processors = []
        for at, tags in enumerate(graph):
            for tag in tags:
                if tag not in ends:
                    ends[tag] = InboundChannel(epoch, ChannelId(0, 1, tag), ord(tag[0]))
            take = lambda ins, outs: got.extend(channel.get() for channel in ins)  # noqa: E731
            processors.append(Processor(1, at, take, tuple(ends[tag] for tag in tags), ()))
        epoch.connect(0, processors, lambda task: None)

    for number, graph_of_epoch in enumerate([GRAPHS["the same one"], GRAPHS[graph], GRAPHS["the same one"]]):
        epoch.begin(number)
        for tag in sorted({tag for tags in graph_of_epoch for tag in tags}):
            epoch.accept(ord(tag[0]), number, (number, tag))
        if not same_ends:
            ends.clear()
        compose(graph_of_epoch)
        epoch.run()
        assert got == [(number, tag) for tags in graph_of_epoch for tag in tags]
        got.clear()


def test_a_value_that_comes_twice_before_its_receiver_has_composed_counts_once():
    got = []
    epoch = EpochRunner(Codec())
    ends = tuple(InboundChannel(epoch, ChannelId(0, 1, tag), tag) for tag in (1, 2))
    epoch.begin(0)
    for key, value in [(1, "once"), (1, "once"), (2, "other")]:
        epoch.accept(key, 0, value)
    take = lambda ins, outs: got.extend(channel.get() for channel in ins)  # noqa: E731
    epoch.connect(0, [Processor(1, 0, take, ends, ())], lambda task: None)
    epoch.run()
    assert got == ["once", "other"]
