"""What the page of a record says. `tests/browser/` opens it in Chromium."""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import replace
from html.parser import HTMLParser

import matplotlib
import pytest

from taskgraph.cli.report.document import render
from taskgraph.core.protocol.pulse import JobPosition
from taskgraph.core.record.model import Channel, Event, Record, TaskTime, Times
from tests.helpers.records import simulated_record
from tests.helpers.reports import NAMES, record_with_names


class Page(HTMLParser):
    """The elements of a page, and the text of each section."""

    def __init__(self, record):
        super().__init__()
        self.tags, self.links, self._section, self._texts = set(), [], "", defaultdict(str)
        self.feed(render(record))

    def handle_starttag(self, tag, attrs):
        self.tags.add(tag)
        self.links += [value for name, value in attrs if name in ("href", "src")]
        if tag in ("header", "section"):
            self._section = dict(attrs).get("id", tag)

    def handle_data(self, data):
        self._texts[self._section] += f" {data}"

    def __getitem__(self, section):
        return " ".join(self._texts[section].split())


@pytest.fixture(scope="module")
def page():
    options = {"ranks_per_host": 2, "tasks_per_rank": 2, "seconds": 700, "failures": 2, "kind": "graph"}
    return Page(simulated_record(4, slow=[2], **options))


@pytest.mark.slow
def test_the_page_names_a_rank_that_is_30_percent_slower(page):
    assert re.search(
        r"Rank 2 on host node001 keeps the others waiting: it computes (29|30|31) % longer", page["header"]
    )
    assert re.findall(r"rank \d \(slow\)", page["time"]) == ["rank 2 (slow)"]


def test_the_page_names_no_rank_if_none_is_slower():
    page = Page(simulated_record(4, seconds=60))
    assert "No rank stands out" in page["header"]
    assert "slow" not in page["time"]


def test_the_plot_of_the_speed_marks_each_event(page):
    marks = re.findall(r"(\w+) at epoch [\d,]+:", page["speed"])
    assert {kind: marks.count(kind) for kind in marks} == {"boundary": 35, "checkpoint": 1, "failure": 2}


def test_the_page_has_the_variables_the_backups_and_the_graph(page):
    assert "model.layers[0].weight 8 384 MiB" in page["variables"]
    assert re.search(r"node000 ranks 0-1 .*? tasks 0 1 2 3 backups 4 5 6 7", page["hosts"])
    assert "task 5: rank 2 on host node001; backups on host node000" in page["graph"]


def test_the_page_refers_to_nothing_outside_of_it(page):
    assert not [link for link in page.links if not link.startswith(("#", "data:"))]
    assert "script" not in page.tags


@pytest.mark.slow
def test_names_stay_text():
    page = Page(record_with_names())
    assert not page.tags & {"b", "img", "script"}
    for section in ("header", "speed", "time", "events", "variables", "hosts", "graph"):
        assert not [name for name in NAMES if name not in page[section]], section


@pytest.mark.soak
def test_characters_that_cannot_be_shown_are_spelled_out():
    page = Page(record_with_names(["a\x00\x1b", "\udcff", "\u202eb"]))
    assert all(name in page["graph"] and name in page["variables"] for name in (r"a\x00\x1b", r"\udcff", r"\u202eb"))


def test_a_record_without_anything_says_what_is_missing():
    page = Page(
        Record(
            name="a", id="", kind="graph", began_at=0, written_at=1e18, position=JobPosition("epoch", 0), num_tasks=0
        )
    )
    assert "too short" in page["speed"] and "too short" in page["time"] and "no channels" in page["graph"]


def test_the_top_has_the_error_of_the_job_and_that_of_its_checkpoints():
    record = replace(simulated_record(1, seconds=1), history=(), state="failed", ending="Traceback\n  KeyError: 'x'")
    page = Page(replace(record, checkpoint_failure=Event(kind="checkpoint", at=0, step=3, text="the disk is full")))
    assert "KeyError: 'x'" in page["header"] and "checkpoint failed: the disk is full" in page["header"]


def test_few_samples_are_not_taken_for_equal_ranks():
    record = simulated_record(2, seconds=1)
    ranks = tuple(replace(rank, sampled=Times(computing_s=0.2, samples=4)) for rank in record.ranks)
    assert "too few samples" in Page(replace(record, ranks=ranks, history=()))["header"]


@pytest.mark.soak
def test_one_slow_rank_of_4096_is_named_and_marked():
    page = Page(simulated_record(4096, slow=[3001], failures=3))
    assert "Rank 3001 on host node046" in page["header"]
    assert re.findall(r"rank (\d+) on node\d+: computing", page["time"]) == ["3001"]  # the tooltip of its mark
    assert "memory 3001 node046" in page["time"]  # the first row of the table


@pytest.mark.soak
@pytest.mark.parametrize(
    "edges",
    [[(0, 0)], [(0, 1), (2, 3)], [(a, b) for a in range(30) for b in range(30)], [(a, a + 1) for a in range(29)]],
    ids=["a loop", "apart", "full", "a chain"],
)
def test_any_graph_shows_each_task(edges):
    tasks = max(map(max, edges)) + 1
    channels = tuple(Channel(a, b, str(a % 9)) for a, b in edges)
    page = Page(replace(simulated_record(tasks, seconds=5, kind="graph"), channels=channels))
    assert sorted(map(int, re.findall(r"task (\d+): rank", page["graph"]))) == list(range(tasks))


@pytest.mark.soak
def test_the_settings_of_matplotlib_do_not_change_the_page():
    record = simulated_record(2, seconds=30)
    with matplotlib.rc_context({"text.usetex": True, "axes.facecolor": "black"}):
        changed = render(record)
    assert changed == render(record)


def test_it_has_the_time_of_each_task_and_the_moves():
    record = simulated_record(2, tasks_per_rank=2, seconds=60, kind="graph")
    move = Event(kind="move", at=record.began_at + 30, step=7, cost_s=0.02, text="rank 1 takes over task 0")
    times = TaskTime(3, 1, 0.25), TaskTime(0, 1, 0.012)
    page = Page(replace(record, task_times=times, events=(*record.events, move)))
    assert "3 1 250 ms 0 1 12 ms" in page["task-times"] and "the slowest 2 of 4 tasks" in page["task-times"]
    assert "move 20 ms rank 1 takes over task 0" in page["events"]
