"""The verdicts on an exception. `tests.simulator` shows why each rule is needed."""

from dataclasses import replace

import pytest

from taskgraph.core.protocol.decision import Decision, initial_decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.placement import assign
from taskgraph.core.protocol.reasons import Disagreement, Rebalance, ReplayRun, Retry, Shorten
from taskgraph.core.protocol.rollback import (
    End,
    Failure,
    FailureDue,
    GoBack,
    Rollbacks,
    SaveAndRecord,
    Situation,
    pause_s,
)
from taskgraph.core.protocol.strides import Repeat

FIRST = initial_decision({0: "a", 1: "b"}, assign(2, ["a", "b"], 0, "buddy"))
ERROR = Ending(status=1, message="stale file handle")
RETRY = Retry(0, 7, 0, ERROR.encode().decode(), tries=2, total=4, boundary=5)


def retrying():
    rollbacks = Rollbacks(FIRST, retries=2, records=True)
    rollbacks.adopt(replace(FIRST, retry=RETRY))
    return rollbacks


@pytest.mark.parametrize(("epoch", "safe", "verdict"), [(9, 5, SaveAndRecord), (7, 6, SaveAndRecord), (9, 6, GoBack)])
def test_only_a_newer_safe_snapshot_and_another_epoch_renew_the_retries(epoch, safe, verdict):
    assert isinstance(retrying().failed(Failure(ERROR, 0, epoch, 0), Situation(epoch, safe, True)), verdict)


def test_without_etcd_an_error_ends_the_job():
    assert retrying().failed(Failure(ERROR, 0, 9, 0), Situation(9, 9, True, has_etcd=False)) == End(ERROR, saves=True)


def test_the_pauses_double_up_to_a_minute():
    assert [pause_s(tries) for tries in range(1, 9)] == [1, 2, 4, 8, 16, 32, 60, 60]


def test_a_death_does_not_restart_the_pause():
    rollbacks = retrying()
    assert rollbacks.restoring(is_protected=True) == 2
    rollbacks.adopt(replace(FIRST, generation=2, retry=RETRY))
    assert rollbacks.restoring(is_protected=True) == 0


def test_an_unprotected_rank_refuses_again_if_a_death_has_overtaken_its_refusal():
    rollbacks = retrying()
    for generation in (1, 2):
        rollbacks.adopt(replace(FIRST, generation=generation, retry=RETRY))
        with pytest.raises(FailureDue):
            rollbacks.restoring(is_protected=False)


@pytest.mark.parametrize(
    "reason", [Rebalance((1, 1), (2, 3)), Shorten(3), Repeat(4), Disagreement(5, "w"), RETRY, ReplayRun(*RETRY[:4])]
)
def test_a_decision_keeps_the_type_of_its_reason(reason):
    decoded = Decision.decode(replace(FIRST, reason=reason).encode()).reason
    assert (type(decoded), decoded) == (type(reason), reason)
