"""Fail each single request to S3 in turn. A job then has its checkpoint or reports an error, and loses no older one.

A trial without a failure lists the requests. CI fails a seeded sample of them, and the soak all.
"""

from __future__ import annotations

import logging
import random
import re
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest
from test_checkpoint_s3 import right, s3, server, url  # noqa: F401
from test_checkpoint_single_process import EPOCHS, RESULTS, Node, fail_in, job

from taskgraph.core.checkpoints.heartbeat import first_heartbeat
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.engine.host import rescue
from taskgraph.core.engine.host.left_snapshots import RescueOrder
from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.inventory import CommitPoint, SnapshotRange
from taskgraph.core.protocol.resume_after_relaunch import InheritedSnapshots
from taskgraph.errors import CheckpointError
from tests.helpers.checkpointed import NAME, RUN, head_of, make, manifest_of, parts_of
from tests.helpers.program_runs import end_program, forget_program
from tests.helpers.s3 import LOST_ANSWER

# ruff: noqa: F811
pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]
SAMPLE_OR_ALL = pytest.mark.parametrize("sample", [4, pytest.param(None, marks=pytest.mark.soak, id="all")])
RESCUED, LIMIT_S = 7, 60


class SingleFailure:
    """Names each request by what it asks and how often that was asked before, and fails the one with a given name."""

    def __init__(self, name=None, error=None):
        self.names, self._name, self._error = [], name, error
        self._counts, self._lock = Counter(), threading.Lock()

    def __call__(self, request):
        path = re.sub(r"[0-9a-f]{12,}", "*", request.key or request.query.get("prefix", [""])[0])
        with self._lock:
            self._counts[request.method, path] += 1
            self.names.append(name := (request.method, path, self._counts[request.method, path]))
        return self._error if name == self._name else None


def sweep(s3, url, sample, trial, check):
    """Call `trial` with each failure, on the objects that there are now, and pass its result to `check`."""
    fs = CheckpointStore(url, "job").files.fs
    before = {path: fs.cat_file(path) for path in fs.find(url)}

    def run(failure):
        if left := fs.find(url):
            fs.rm(left)
        fs.pipe(before)
        s3.refuses = failure
        try:
            outcome = trial()
        finally:
            s3.refuses = lambda request: None
        check(outcome)
        return outcome

    clean = SingleFailure()
    assert not run(clean), "an error is reported though no request has failed"
    failures = [(name, error) for name in sorted(clean.names) for error in ("SlowDown", "AccessDenied")]
    failures += [(name, LOST_ANSWER) for name in sorted(clean.names) if name[0] not in ("GET", "HEAD")]
    reached, wrongs = 0, []
    for name, error in random.sample(failures, sample) if sample else failures:
        failure = SingleFailure(name, error)
        try:
            run(failure)
        except AssertionError as wrong:
            wrongs.append(f"{name} failed with {error}: {wrong}")
        reached += name in failure.names
    print(f"{len(clean.names)} requests, {reached} of {len(failures)} failures")
    assert not wrongs, "\n".join(wrongs)
    assert reached >= (sample or len(failures)) / 2  # some requests depend on timing


def intact(url, name):
    """Return the boundaries of the complete checkpoints, after reading all of their files."""
    store = CheckpointStore(url, name, patience_s=0)
    found = store.survey()
    assert not found.damaged
    for manifest in found.complete:
        for task in range(manifest.num_tasks):
            with store.open_task(manifest, task) as reader:
                reader.verify()
    return sorted(manifest.name.boundary for manifest in found.complete)


@SAMPLE_OR_ALL
@pytest.mark.parametrize("earlier", ["no run", "a failed run", "a finished job of a killed program"])
def test_a_job_that_writes_and_resumes(s3, url, right, caplog, capfd, monkeypatch, sample, earlier):
    monkeypatch.setattr(Node, "committed", lambda self, epoch: print("committed", epoch))
    older, options = 0, {"checkpoint_every": 20}
    if earlier == "a failed run":
        older = fail_in(url, 14)
    elif earlier != "no run":
        assert job(url, **options).start() == 0
        older = EPOCHS
        forget_program()

    def trial():
        """Return the errors that the job reports."""
        caplog.clear()
        capfd.readouterr()
        try:
            assert job(url, **options).start() == 0
            assert right == RESULTS
        except CheckpointError as error:
            return [str(error)]
        finally:
            end_program()
        warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
        return [text for text in warnings if ": cannot " in text and "trying again" not in text]

    def check(errors):
        computed = map(int, re.findall(r"committed (\d+)", capfd.readouterr().out))
        assert min(computed, default=older) >= older - 1, "stored work was done again"
        newest = max(intact(url, "alone"), default=0)
        assert newest == EPOCHS or (errors and newest >= older)

    sweep(s3, url, sample, trial, check)


@pytest.mark.parametrize("file", ["/.unfinished.", "/manifest"])
def test_one_refusal_does_not_make_a_killed_program_repeat_its_finished_job(s3, url, monkeypatch, file):
    monkeypatch.setattr(Node, "committed", lambda self, epoch: None)
    assert job(url).start() == 0
    forget_program()
    errors = ["AccessDenied"]
    s3.refuses = lambda request: errors.pop() if errors and file in request.key else None
    with pytest.raises(CheckpointError, match="PermissionError"):
        job(url).start()
    assert intact(url, "alone")[-1] == EPOCHS


class Snapshots:
    """Stands for the shared memory of a host, from which it writes the files of tasks."""

    def __init__(self, store, slots, tasks):
        self._store = store

    def write(self, name, tasks, goes_on):
        state = {"w": np.arange(3.0)}
        heads = [head_of(state, task=task, name=name) for task in tasks]
        return all(self._store.write_task(head, parts_of(state), goes_on) for head in heads)


@pytest.fixture
def hosts(url, monkeypatch):
    """Leave a dead run with a checkpoint. Return a function that makes the rescues of its hosts, each with one task."""

    def held(directory, *_):
        own = SnapshotRange(range(directory.task, directory.task + 1), RESCUED, 0)
        return InheritedSnapshots((own,), CommitPoint(0, RESCUED, RESCUED), 0, ((0, 0),), RESCUED)

    stand_ins = {"read_snapshots": held, "recorded_commit": id, "newest_epoch": id, "TaskFiles": Snapshots}
    for name, value in (stand_ins | {"SlotDir": SimpleNamespace(open=id)}).items():
        monkeypatch.setattr(rescue, name, value)
    store = CheckpointStore(url, "job")
    make(store, [{"w": np.zeros(3)}] * 2)
    store.runs.write_heartbeat(first_heartbeat(RUN, alone=True))
    common = {"url": url, "manifest": manifest_of(Name(0, RUN, 0)).encode().decode(), "attempt": 0, "lookahead": 0}
    return lambda count=2: [
        rescue.Rescue(SimpleNamespace(task=task, slots=None), RescueOrder(host=f"host{task}", hosts=count, **common))
        for task in range(count)
    ]


@SAMPLE_OR_ALL
def test_a_rescue(s3, url, hosts, monkeypatch, sample):
    monkeypatch.setattr(rescue, "_TURN_S", 0.5)

    def trial():
        """Return the errors that the hosts report."""
        rescues = hosts()

        def write(host):
            host.deadline = time.monotonic() + LIMIT_S
            try:
                return host.write()
            except CheckpointError as error:
                for other in rescues:  # it might wait for a report that never comes
                    other.deadline = time.monotonic() + 1
                return str(error)

        with ThreadPoolExecutor(2) as pool:
            return list(filter(None, pool.map(write, rescues)))

    def check(errors):
        found = intact(url, "job")
        assert found == [NAME.boundary, RESCUED] or (errors and found == [NAME.boundary])

    sweep(s3, url, sample, trial, check)


def test_a_failed_look_at_the_heartbeat_does_not_end_the_rescue_of_all_hosts(s3, url, hosts):
    done, errors = threading.Event(), ["SlowDown"]

    def refuse(request):
        if "/done-" in request.key:
            done.set()
        return (
            errors.pop() if done.is_set() and errors and request.method == "HEAD" and "/live." in request.key else None
        )

    s3.refuses = refuse
    with ThreadPoolExecutor(2) as pool:
        for host in hosts():
            host.deadline = time.monotonic() + LIMIT_S
            pool.submit(host.write)
    assert not errors
    assert intact(url, "job") == [NAME.boundary, RESCUED]


def test_one_host_renews_the_pulse_and_another_takes_over(s3, url, hosts):
    runs, rescues = CheckpointStore(url, "job").runs, hosts(4)
    watches = {host: rescue.PulseWatch(host._id.encode()) for host in rescues}

    def writes_of_a_beat(living):
        s3.seen.clear()
        for host in living:
            host._renew_pulse(watches[host])
        return sum(request.method == "PUT" and request.key.endswith("/pulse") for request in s3.seen)

    assert [writes_of_a_beat(rescues) for _ in range(3)] == [1, 1, 1]
    assert [writes_of_a_beat(rescues[1:]) for _ in range(4)] == [0, 1, 1, 1]
    runs.show_rescue(RUN, b"late", is_first=True)
    assert runs.rescue_pulse(RUN).startswith(rescues[1]._id.encode())


def test_the_hosts_report_while_the_pulse_is_stuck(s3, url, hosts):
    reported, in_time = threading.Event(), []

    def hold_the_pulse(request):
        if "/report-" in request.key:
            reported.set()
        elif request.method == "PUT" and request.key.endswith("/pulse"):
            in_time.append(reported.wait(LIMIT_S / 6))

    s3.refuses = hold_the_pulse
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda host: host.write(), hosts()))
    assert in_time and all(in_time)
    assert intact(url, "job") == [NAME.boundary, RESCUED]
