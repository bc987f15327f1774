"""A failed message over UCX ends the launch only if its peer is not declared dead in time."""

from types import SimpleNamespace

import pytest

from taskgraph.core.rank.links import UcxLinks

LEASE_S = 3.0


def end_of_launch(dies_at_s):
    """Fail a message to rank 2, and check the links for a minute. Return when and why they end the job, or None."""
    now, endings = 0.0, []
    links = UcxLinks(
        None, SimpleNamespace(rank=0), None, LEASE_S, lambda rank: rank == 2 and now >= dies_at_s, endings.append
    )
    links.broken(2, "")
    while now < 60:
        interval_s = links.run(None, now)
        if endings:
            return now, endings[0]
        now += interval_s
    return None


@pytest.mark.parametrize("dies_at_s", [0, 2 * LEASE_S])
def test_a_job_goes_on_for_good_once_the_peer_is_declared_dead(dies_at_s):
    assert end_of_launch(dies_at_s) is None


def test_a_broken_connection_to_a_living_rank_ends_the_launch_so_that_it_is_relaunched():
    at_s, ending = end_of_launch(float("inf"))
    assert 2 * LEASE_S < at_s < 20 and ending.lost and "rank 2, which is alive" in ending.message
