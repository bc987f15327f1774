"""Whatever the hosts and the lengths, the rounds of a layout bring each frame to each process."""

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.protocol.piece_plan import PiecePlan
from taskgraph.core.tasks.pieces import Announcement
from taskgraph.core.tasks.segments import FrameLayout, Segments

LONG = 200
lengths = st.lists(st.sampled_from([0, 1, 64, 199, 200, 256, 1001]), min_size=1, max_size=3).filter(any)


@given(st.lists(st.integers(0, 2), min_size=2, max_size=9), st.data())
def test_each_process_gets_each_frame_and_never_writes_to_a_long_one_of_its_own(hosts, data):
    values = data.draw(st.lists(st.tuples(st.integers(0, len(hosts) - 1), lengths), min_size=1, max_size=6))
    process_of = {task: process for task, (process, _) in enumerate(values)}
    random = np.random.default_rng(0)
    frames = {task: [np.frombuffer(random.bytes(n), np.uint8) for n in ns] for task, (_, ns) in enumerate(values)}
    announced = [Announcement(task, tuple(ns), None) for task, (_, ns) in enumerate(values)]
    plans = [PiecePlan(dict(enumerate(hosts)), list(process_of.values()), own) for own in range(len(hosts))]
    layouts = [FrameLayout(announced, plan, process_of, LONG) for plan in plans]
    memories = [
        Segments(
            layout,
            {task: frames[task] for task in frames if process_of[task] == own},
            None,
            lambda segment: np.zeros(segment.stop - segment.start, np.uint8),
        )
        for own, layout in enumerate(layouts)
    ]
    levels = {one.level for layout in layouts for one in layout.rounds}
    for level in sorted(levels, key=lambda level: (level < 0, level)):
        rounds = [(own, one) for own, layout in enumerate(layouts) for one in layout.rounds if one.level == level]
        mail = {(own, *sent): memories[own][sent.start : sent.stop].copy() for own, one in rounds for sent in one.sends}
        for own, one in rounds:
            for sender, start, stop in one.receives:
                memories[own][start:stop] = mail.pop((sender, own, start, stop))
        assert not mail
    for layout, memory in zip(layouts, memories, strict=True):
        for task, places in layout.places.items():
            assert [bytes(memory.bytes_of(at)[where]) for at, where in places] == list(map(bytes, frames[task]))
