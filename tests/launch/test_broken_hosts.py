"""Which hosts count as broken, and which runs as progress."""

from __future__ import annotations

import pytest

from taskgraph.core.protocol.host_failure import HostFailure
from taskgraph.core.protocol.relaunch import EndedAttempt, Relaunch, after
from taskgraph.launch.broken_hosts import broken_hosts, first_failure, has_progressed

OF_DEVICE, OTHER = HostFailure("a", "ECC", True, 2.0), HostFailure("b", "no such file", False, 1.0)


def ended(boundary=None, failure=None):
    return EndedAttempt(status=1, reached=boundary is not None, boundary=boundary, failure=failure)


@pytest.mark.parametrize(
    ("attempts", "broken"),
    [
        ([ended(0, OF_DEVICE)], []),
        ([ended(None, OF_DEVICE)], []),
        ([ended(0, OF_DEVICE), ended(7)], []),
        ([ended(0, OF_DEVICE), ended(7, OF_DEVICE)], ["a"]),
        ([ended(0), ended(None, OF_DEVICE)], ["a"]),
        ([ended(0), ended(None, OTHER)], ["b"]),
    ],
)
def test_a_host_is_broken_if_it_fails_a_relaunch_or_its_device_fails_twice(attempts, broken):
    assert list(broken_hosts(attempts)) == broken


def test_a_device_that_fails_before_the_job_starts_is_no_error_of_the_program():
    assert after([ended(None, OF_DEVICE)], 5) == Relaunch("a device on a failed with ECC")


def test_the_failure_of_a_device_is_the_cause_of_others_whatever_the_clocks_say():
    assert first_failure([OTHER, OF_DEVICE]) == OF_DEVICE
    assert first_failure([OTHER._replace(host="c", time=3.0), OTHER]) == OTHER


@pytest.mark.parametrize(
    ("boundaries", "saved", "is_progress"),
    [([None, None], None, False), ([4, None], 4, False), ([4, None], 5, True), ([4, 6], None, True)],
)
def test_a_run_has_progressed_if_it_has_a_later_boundary_than_its_first(boundaries, saved, is_progress):
    assert has_progressed([ended(boundary) for boundary in boundaries], saved) is is_progress
