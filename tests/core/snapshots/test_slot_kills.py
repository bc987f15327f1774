"""Processes that write snapshots are killed, stopped and fenced at any instruction, and nobody reads anything wrong."""

from __future__ import annotations

import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

PROGRAM = Path(__file__).parents[2] / "programs" / "slot_writers.py"
ROUNDS = pytest.mark.parametrize("rounds", [30, pytest.param(300, marks=pytest.mark.soak)])


@pytest.fixture
def shared() -> Iterator[Path]:
    base = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    path = Path(tempfile.mkdtemp(prefix="taskgraph-test-", dir=base))
    yield path
    shutil.rmtree(path)


def run(scenario: str, path: Path, rounds: int, *how: str) -> dict[str, int]:
    """Run a scenario. Its seed goes into the command line, so a failure shows it."""
    command = [sys.executable, str(PROGRAM), scenario, str(path), str(rounds), str(random.randrange(10**6)), *how]
    done = subprocess.run(command, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, f"{command}\n{done.stderr}"
    return json.loads(done.stdout)


@ROUNDS
@pytest.mark.parametrize("how", [[], ["repeat"]], ids=["written", "repeated"])
def test_a_writer_killed_anywhere_leaves_only_whole_snapshots_and_its_memory(shared, how, rounds):
    counts = run("killed", shared / "slots", rounds, *how)
    assert min(counts["kills"], counts["newest"]) >= rounds
    assert counts["seen"] > 0


@pytest.mark.soak
@ROUNDS
@pytest.mark.parametrize("how", [[], ["repeat"]], ids=["written", "repeated"])
def test_a_writer_stopped_anywhere_changes_nothing_below_the_floor_when_it_goes_on(shared, how, rounds):
    counts = run("stopped", shared / "slots", rounds, *how)
    assert min(counts["stops"], counts["seen"]) >= rounds


@ROUNDS
def test_what_is_listed_after_the_floor_was_raised_is_final_while_others_write(shared, rounds):
    counts = run("fenced", shared / "slots", 4 * rounds)
    assert min(counts["raises"], counts["seen"], counts["written"]) >= 4 * rounds
