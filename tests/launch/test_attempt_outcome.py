"""What the supervisor makes of the files that the ranks of its machine have left, once it had to end the launcher."""

from dataclasses import replace

import pytest

from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.relaunch import Done, Relaunch, after
from taskgraph.launch.supervisor.attempt import Attempt


@pytest.mark.parametrize(("has_local_rank", "expected"), [(False, Relaunch), (True, Done)])
def test_a_finished_job_is_a_success_only_if_a_rank_here_has_ended_the_program(tmp_path, has_local_rank, expected):
    attempt = Attempt.begin(tmp_path)
    attempt.ended(Ending(status=0))
    if has_local_rank:
        attempt.program_ends(0)
    outcome = replace(attempt.outcome(status=0), reached=True, met=True, boundary=0, hung=True)
    assert isinstance(after([outcome], 5), expected)
