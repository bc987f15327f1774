"""Epochs are grouped into strides, and ranks agree on the earliest epoch that asks for the end."""

from __future__ import annotations

from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.protocol import tree
from taskgraph.core.protocol.halting import Halting, RankProgress
from taskgraph.core.protocol.inventory import NO_END
from taskgraph.core.protocol.strides import AUDITED_EPOCHS, Repeat, Strides


@given(st.integers(0, 300), st.integers(0, 40), st.integers(0, 50), st.integers(1, 300))
def test_strides_keep_to_the_lookahead_the_grid_and_the_end(lookahead, grid, first, more):
    strides, boundaries = Strides.of_generation(lookahead, grid, first, None, first + more), [first]
    while boundaries[-1] < first + more:
        boundaries.append(strides.after(boundaries[-1]))
    assert boundaries[-1] == first + more
    assert not grid or {at for at in range(first, first + more) if at % grid == 0} <= set(boundaries)
    assert not any(map(strides.runs_ahead, [*range(first, first + AUDITED_EPOCHS), first + more]))
    for committed, reported, running in zip(boundaries, boundaries[1:], boundaries[2:], strict=False):
        furthest = running - 1 if strides.runs_ahead(reported) else reported - 1
        assert furthest - committed <= lookahead


@given(st.integers(0, 40), st.integers(1, 40))
def test_repeated_epochs_run_in_lockstep(first, more):
    strides = Strides.of_generation(8, None, first, Repeat(first + more), None)
    assert all(map(strides.is_lockstep, range(first, first + more)))


@given(st.lists(st.none() | st.tuples(st.integers(1, 6), st.integers(0, 9)), min_size=1, max_size=7), st.randoms())
def test_the_earliest_request_fixes_the_end_and_the_status_in_any_order_of_events(requests, rng):
    requests = [*requests, (6, 0)]
    ranks = range(len(requests))
    with patch("taskgraph.thresholds.FANOUT", 2):
        halting = [Halting(tree.tree_place(ranks, rank), has_tasks=True) for rank in ranks]
    reached, messages, repeats = [0] * len(ranks), [], []
    while True:
        running = [rank for rank in ranks if reached[rank] < min(halting[rank].limit, 8)]
        if not running and not messages:
            break
        if messages and (not running or rng.random() < 0.5):
            source, message = messages.pop(0)
            rank = message.to
            progress = RankProgress(reached[rank], reached[rank] - 1)
            actions = halting[rank].receive(source, message.topic, message.data, progress)
        else:
            rank = rng.choice(running)
            reached[rank] += 1
            end, status = requests[rank] or (None, None)
            asked = status if end == reached[rank] else NO_END
            actions = halting[rank].advanced(RankProgress(reached[rank], reached[rank] - 1), asked)
        repeats += [action for action in actions if isinstance(action, Repeat)]
        messages += [(rank, action) for action in actions if not isinstance(action, Repeat)]
    end = min(request[0] for request in requests if request)
    status = max(request[1] for request in requests if request and request[0] == end)
    has_overrun = max(reached) > end
    assert repeats == [Repeat(end, status)] * has_overrun
    assert {(one.end, one.is_confirmed) for one in halting} == {(end, not has_overrun)}
