"""The abort words of a host, shared by its ranks and its keeper."""

from __future__ import annotations

import os
import select
import subprocess
import sys
import time
from pathlib import Path

import pytest

from taskgraph._native.channels.channel import EpochRunner
from taskgraph.core.system.rank_status import LINE, OVER, RankStatusTable, write_on_death
from taskgraph.core.tasks.codec import Codec


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "rank_status"


def test_every_word_is_zero_at_first(path: Path) -> None:
    rank_status = RankStatusTable.create(path, 3)
    assert [rank_status.abort_word(rank) for rank in range(len(rank_status))] == [0, 0, 0]


def test_a_word_set_in_one_process_is_read_in_another(path: Path) -> None:
    rank_status = RankStatusTable.create(path, 4)
    code = (
        "import sys, pathlib\n"
        "from taskgraph.core.system.rank_status import RankStatusTable\n"
        "RankStatusTable.open(pathlib.Path(sys.argv[1])).set_abort(2, -1)\n"
    )
    subprocess.run([sys.executable, "-c", code, str(path)], check=True, timeout=60)
    assert [rank_status.abort_word(rank) for rank in range(4)] == [0, 0, OVER, 0]


def test_each_rank_has_a_line_of_its_own_aligned_and_writable(path: Path) -> None:
    numpy = pytest.importorskip("numpy")
    rank_status = RankStatusTable.create(path, 3)
    for rank in range(3):
        line = rank_status.buffer(rank)
        assert len(line) == LINE
        assert not line.readonly
        assert numpy.frombuffer(line, dtype=numpy.uint8).ctypes.data % LINE == 0


def test_what_is_set_shows_in_the_buffer_and_the_reverse(path: Path) -> None:
    rank_status = RankStatusTable.create(path, 2)
    rank_status.set_abort(1, 7)
    line = rank_status.buffer(1).cast("q")
    assert line[0] == 7
    line[1] = 42
    assert rank_status.progress(1) == 42


def test_the_task_whose_code_a_rank_runs_is_read_with_its_epoch(path: Path) -> None:
    rank_status = RankStatusTable.create(path, 2)
    epoch = EpochRunner(Codec())
    epoch.mark_in(rank_status.progress_fields(1))
    epoch.begin(5)
    assert rank_status.working(1) is None
    epoch.caller = 0
    assert rank_status.working(1) == (0, 5)
    assert epoch.caller == 0
    epoch.caller = None
    assert rank_status.working(1) is None
    epoch.caller = 3
    rank_status.clear_working(1)
    assert rank_status.working(1) is None


def test_a_rank_says_which_epoch_it_has_entered_and_when(path: Path) -> None:
    rank_status = RankStatusTable.create(path, 2)
    epoch = EpochRunner(Codec())
    epoch.mark_in(rank_status.progress_fields(1))
    assert rank_status.reached(1) is None
    before = time.time()
    epoch.begin(0)
    reached = rank_status.reached(1)
    assert reached is not None
    assert reached[0] == 0
    assert before - 0.001 <= reached[1] <= time.time() + 0.001
    assert rank_status.reached(0) is None


def test_a_word_advances_and_never_goes_back(path: Path) -> None:
    rank_status = RankStatusTable.create(path, 1)
    rank_status.set_abort(0, 2)
    rank_status.set_abort(0, 1)
    assert rank_status.abort_word(0) == 2
    rank_status.set_abort(0, OVER)
    rank_status.set_abort(0, 3)
    assert rank_status.abort_word(0) == OVER


def test_all_words_are_set_at_once(path: Path) -> None:
    rank_status = RankStatusTable.create(path, 5)
    rank_status.abort_all(OVER)
    assert {rank_status.abort_word(rank) for rank in range(5)} == {OVER}


def test_a_buffer_outlives_the_words_and_the_file(path: Path) -> None:
    rank_status = RankStatusTable.create(path, 1)
    line = rank_status.buffer(0)
    rank_status.set_abort(0, 5)
    rank_status.close()
    path.unlink()
    assert line.cast("q")[0] == 5


def test_the_file_is_private_and_made_once(path: Path) -> None:
    RankStatusTable.create(path, 1)
    assert path.stat().st_mode & 0o777 == 0o600
    with pytest.raises(FileExistsError):
        RankStatusTable.create(path, 1)


def test_a_link_is_not_followed(path: Path, tmp_path: Path) -> None:
    os.symlink(tmp_path / "elsewhere", path)
    with pytest.raises(OSError, match="rank_status"):
        RankStatusTable.create(path, 1)


def test_a_file_of_another_size_is_refused(path: Path) -> None:
    path.write_bytes(b"\0" * 65)
    with pytest.raises(ValueError, match="65 bytes"):
        RankStatusTable.open(path)


HOLDS_ITS_LIFELINE = """
import sys
from pathlib import Path
from taskgraph.core.system.rank_status import hold_lifeline
hold_lifeline(Path(sys.argv[1]), 1)
print(flush=True)
sys.stdin.read()
"""


def test_the_death_of_a_rank_writes_a_byte(path: Path) -> None:
    RankStatusTable.create(path, 3).close()
    read, write = os.pipe()
    os.set_blocking(read, False)
    assert not write_on_death(path, 1, write)  # no rank holds it yet
    command = [sys.executable, "-c", HOLDS_ITS_LIFELINE, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as rank:
        assert rank.stdout is not None
        rank.stdout.readline()
        assert write_on_death(path, 1, write)
        assert not select.select([read], [], [], 0.1)[0]
        rank.kill()
        assert select.select([read], [], [], 30)[0]
    os.close(read)  # the thread that wrote has ended
    os.close(write)
