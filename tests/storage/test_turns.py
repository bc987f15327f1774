"""Ranks without a common launch id roll the files back one at a time, although locks hold only within a host."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from taskgraph.core.system.host_directory import machine
from taskgraph.loops.outputs import turns, way_back
from taskgraph.loops.outputs.journal import FileJournal
from taskgraph.loops.outputs.plan import UndoPlan

pytestmark = pytest.mark.slow
JOURNAL = ".taskgraph/of-script.py/job.token"


@pytest.mark.parametrize("locks", ["local", "missing"])
def test_the_early_rollbacks_of_two_hosts_do_not_overlap(mount, monkeypatch, locks):
    hosts, events = mount(hosts=2, locks=locks).hosts, []
    (hosts[0] / JOURNAL).mkdir(parents=True)
    (hosts[0] / JOURNAL / "0.log").touch()
    both_arrive = threading.Barrier(2, timeout=60)

    def roll_back(*arguments, **keywords):
        events.append("begins")
        time.sleep(0.3)
        events.append("ends")
        return UndoPlan()

    def arrive(host):
        places = SimpleNamespace(start=host / f"start-{host.name}", starts=list)
        way_back.roll_back_early(FileJournal(host / JOURNAL), places, bool, lambda: both_arrive.wait() < 0)

    monkeypatch.setattr(FileJournal, "roll_back", roll_back)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(arrive, hosts))
    assert events == ["begins", "ends"] * 2


@pytest.mark.parametrize(("where", "silent_s"), [(machine(), 3600), ("another host", 0.1)], ids=["here", "elsewhere"])
def test_the_turn_of_a_dead_process_is_taken_over(tmp_path, monkeypatch, where, silent_s):
    monkeypatch.setattr(turns, "SILENT_S", silent_s)
    (tmp_path / "turn").mkdir()
    (dead := tmp_path / "turn" / f"token 1 -1 {where}").touch()
    with turns.own_turn(tmp_path / "turn"):
        assert not dead.exists()
    assert not list(tmp_path.iterdir())
