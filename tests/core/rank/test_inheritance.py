"""What a host has of the launches before, taken over by the next: nobody writes to it any more, and nothing is lost."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskgraph.core.engine.host.keeper_spec import KeeperSpec
from taskgraph.core.engine.host.roster import add_rank
from taskgraph.core.engine.host.stale_runs import remove_stale_runs
from taskgraph.core.engine.keeper.guard import find_keepers, start_keeper
from taskgraph.core.protocol.attempts import first_generation
from taskgraph.core.protocol.inventory import CommitPoint
from taskgraph.core.rank.start import inheritance
from taskgraph.core.rank.start.inheritance import end_all, inherit
from taskgraph.core.snapshots.commit_record import CommitRecords
from taskgraph.core.snapshots.slots import SlotDir
from taskgraph.core.system.files import write_atomically, write_process
from taskgraph.core.system.host_directory import HostDir, machine
from taskgraph.core.system.processes import Process, alive, kill
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.core.system.user_directory import user_files

RUN_ID, OTHER = "0123456789abc", "fffffffffffff"


@pytest.fixture
def rank() -> Iterator[subprocess.Popen[bytes]]:
    child = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    yield child
    child.kill()
    child.communicate()


def launched(base: Path, attempt: int, *, run_id: str = RUN_ID, host: str = "n0") -> HostDir:
    """Return the directory of a host as a launch leaves it."""
    supervised = SupervisedAttempt(attempt, run_id, base / "supervisor")
    directory = HostDir.create("job", supervised.attempt_id, int(host[1:]), base=base)
    spec = KeeperSpec(
        job="job",
        attempt_id=supervised.attempt_id,
        host=host,
        ranks=(0,),
        backups=0,
        placement="buddy",
        lease_s=3.0,
        abort_grace_s=1.0,
        supervised=supervised.encode(),
    )
    write_atomically(directory.spec, spec.encode())
    SlotDir.create(directory.slots)
    CommitRecords.create(directory.commits, 1)
    return directory


def next_launch(base: Path, attempt: int = 1, host: str = "n0") -> tuple[HostDir, SupervisedAttempt]:
    supervised = SupervisedAttempt(attempt, RUN_ID, base / "supervisor")
    return HostDir.create("job", supervised.attempt_id, int(host[1:]), base=base), supervised


def test_the_ranks_that_are_left_are_killed_before_their_slots_are_taken(tmp_path: Path, rank: subprocess.Popen[bytes]):
    before = launched(tmp_path, 0)
    process = Process.of(rank.pid)
    assert process is not None
    add_rank(before, 0, process)
    directory, attempt = next_launch(tmp_path)
    assert inherit(directory, "n0", attempt) is not None
    assert not alive(process)
    assert directory.slots.exists()
    assert not before.exists()


def test_a_job_that_starts_between_that_kill_and_the_move_does_not_take_them_for_stale(tmp_path, rank, monkeypatch):
    before, process = launched(tmp_path, 0), Process.of(rank.pid)
    write_process(before.owner, process, machine())
    add_rank(before, 0, process)
    monkeypatch.setattr(inheritance, "end_all", lambda old: (end_all(old), remove_stale_runs(tmp_path)))
    directory, attempt = next_launch(tmp_path)
    assert inherit(directory, "n0", attempt) is not None


def test_a_keeper_is_killed_that_was_stopped_before_it_had_written_its_id(tmp_path: Path):
    old = launched(tmp_path, 0)
    start_keeper(old, KeeperSpec.decode(old.spec.read_text()))
    while not (keepers := find_keepers(old)):
        time.sleep(0.001)
    for keeper in keepers:
        kill(keeper, signal.SIGSTOP)
    directory, attempt = next_launch(tmp_path)
    inherit(directory, "n0", attempt)
    assert not any(map(alive, keepers))


def test_nothing_of_an_earlier_launch_may_be_written_any_more(tmp_path: Path):
    launched(tmp_path, 0)
    directory, attempt = next_launch(tmp_path)
    inherit(directory, "n0", attempt)
    slots = SlotDir.open(directory.slots)
    assert slots.floor == first_generation(1)
    assert not slots.admits(first_generation(1) - 1)


def test_what_commits_had_said_is_passed_on_also_over_a_launch_that_came_to_nothing(tmp_path: Path):
    commits = CommitRecords.open(launched(tmp_path, 0).commits)
    commits.line(0).record(*CommitPoint(0, 7, 6))
    launched(tmp_path, 1)
    directory, attempt = next_launch(tmp_path, 2)
    found = inherit(directory, "n0", attempt)
    assert found is not None
    assert found.commit_point == CommitPoint(0, 7, 6)
    assert user_files(tmp_path) == [directory.path]


def test_what_is_of_another_run_or_another_host_is_left_alone(tmp_path: Path):
    others = [launched(tmp_path, 0, run_id=OTHER), launched(tmp_path, 0, host="n1")]
    directory, attempt = next_launch(tmp_path)
    assert inherit(directory, "n0", attempt) is None
    assert not directory.slots.exists()
    assert all(other.exists() for other in others)


def test_a_directory_that_cannot_be_read_is_left_alone(tmp_path: Path):
    broken = launched(tmp_path, 0)
    broken.spec.write_text("{")
    directory, attempt = next_launch(tmp_path)
    assert inherit(directory, "n0", attempt) is None
    assert broken.exists()


def test_an_option_that_no_supervisor_wrote_is_refused():
    for text in ("", "1:x:/tmp", "1:0123456789abc:relative", "99999:0123456789abc:/tmp"):
        with pytest.raises(ValueError, match="an internal option"):
            SupervisedAttempt.decode(text)
    assert SupervisedAttempt.decode(f"3:{RUN_ID}:/dev/shm/x").encode() == f"3:{RUN_ID}:/dev/shm/x"
