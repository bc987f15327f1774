"""What a rank makes of an exception of its own, and of the end of the job."""

from __future__ import annotations

import os
from concurrent.futures import Future
from typing import Any
from unittest.mock import Mock

import pytest

from taskgraph.core.protocol.ending import JobEnded
from taskgraph.core.rank import end_requests
from taskgraph.core.rank.end_requests import EndRequests
from taskgraph.core.rank.triage import Triage
from taskgraph.errors import EpochAborted


def triage(*, launcher_gone: bool) -> Triage:
    return Triage(
        rank=1, pid=os.getpid(), launcher_gone=lambda: launcher_gone, loss_of_files=lambda: None, can_be_replaced=bool
    )


def control(*, must_write: bool = False) -> tuple[EndRequests, Mock, Any]:
    sidecar, observer = Mock(), Mock()
    sidecar.ask_end.return_value.result.return_value = True
    rank = EndRequests(1, sidecar, Mock(), observer, abort=Mock(), must_write=lambda generation: must_write)
    return rank, sidecar, observer


def test_an_exception_ends_the_job_and_is_told():
    rank, sidecar, observer = control()
    with pytest.raises(JobEnded):
        rank.fail(triage(launcher_gone=False).ending_of(ValueError("wrong"), 3, 7), 0)
    (ending, _), _ = sidecar.ask_end.call_args
    assert (ending.status, ending.task, ending.epoch) == (1, 3, 7)
    observer.failed.assert_called_once_with(ending)


def test_what_fails_because_the_launcher_is_gone_is_no_error_of_the_application():
    assert triage(launcher_gone=True).ending_of(OSError(5, "Input/output error"), 3, 7) is None


def away(sidecar: Mock, *, wiped: bool = False) -> None:
    sidecar.has_etcd, sidecar.wiped = False, wiped
    sidecar.ask_end.return_value = Future()  # nothing is answered while etcd is away


def test_without_failures_nobody_waits_for_an_etcd_that_is_away(caplog):
    rank, sidecar, _ = control(must_write=False)
    away(sidecar)
    rank.conclude(0, 0)
    sidecar.ask_end.assert_not_called()
    assert "etcd is not responding" in caplog.text


@pytest.mark.parametrize("has_etcd", [True, False])
def test_where_a_death_is_known_in_the_first_generation_nobody_leaves_before_etcd_has_the_end(monkeypatch, has_etcd):
    monkeypatch.setattr(end_requests, "END_KNOWN_S", 0.01)
    rank, sidecar, _ = control(must_write=True)
    away(sidecar)
    sidecar.has_etcd = has_etcd
    with pytest.raises(EpochAborted):
        rank.conclude(0, 0)


def test_an_etcd_that_was_wiped_is_not_waited_for(caplog):
    rank, sidecar, _ = control(must_write=True)
    away(sidecar, wiped=True)
    rank.conclude(0, 0)
    sidecar.ask_end.assert_not_called()
    assert "etcd is not responding" in caplog.text


def test_an_end_that_etcd_is_slow_to_take_holds_nobody_up_without_failures(monkeypatch, caplog):
    monkeypatch.setattr(end_requests, "END_KNOWN_S", 0.01)
    rank, sidecar, _ = control(must_write=False)
    away(sidecar)
    sidecar.has_etcd = True
    rank.conclude(0, 0)
    sidecar.ask_end.assert_called_once()
    assert "etcd did not record the end of the job" in caplog.text
