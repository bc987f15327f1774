"""Checkpoints in S3, through s3fs, with the latency, the errors and the rights that users meet there."""

from __future__ import annotations

import gc
import itertools
from dataclasses import replace

import numpy as np
import pytest
import s3fs
from test_checkpoint_single_process import RESULTS, complete, fail_in, job

from taskgraph.core.checkpoints.heartbeat import first_heartbeat
from taskgraph.core.checkpoints.series import StoreMark
from taskgraph.core.checkpoints.sharing import TaskFile, write_tasks
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.checkpoints.store_files import StoreFiles
from taskgraph.errors import CheckpointUnavailable, UsageError
from tests.helpers.checkpointed import NAME, RUN, head_of, make, manifest_of, parts_of
from tests.helpers.s3 import LoopbackS3

STATES = [{"w": np.arange(3.0)}] * 2
_numbers = itertools.count()


@pytest.fixture(scope="module")
def server():
    server = LoopbackS3()
    with pytest.MonkeyPatch.context() as patch:
        for name, value in server.environ.items():
            patch.setenv(name, value)
        patch.setattr(s3fs.S3FileSystem, "retries", 1)
        s3fs.S3FileSystem().makedirs("bucket", exist_ok=True)  # moto keeps it for the life of the process
        yield server
    s3fs.S3FileSystem.clear_instance_cache()
    server.close()


@pytest.fixture
def s3(server):
    server.seen.clear()
    yield server
    server.latency_s, server.refuses = 0.0, lambda request: None


@pytest.fixture
def url(s3):
    return f"s3://bucket/me/{next(_numbers)}"


@pytest.fixture(scope="module")
def right():
    assert job(None).start() == 0
    return dict(RESULTS)


def objects(url: str) -> dict[str, str]:
    files = s3fs.S3FileSystem().find(url, detail=True)
    return {path: about["ETag"] for path, about in files.items() if "/live." not in path}


@pytest.mark.soak
def test_a_job_outlasts_a_slow_and_busy_store_and_goes_on_from_its_newest_checkpoint(s3, url, right, capfd):
    newest = fail_in(url, 14)
    errors = ["SlowDown"] * 3
    s3.latency_s = 0.01
    s3.refuses = lambda request: errors.pop() if errors and "/task-" in request.key else None
    assert job(url).start() == 0
    assert not errors
    assert f"goes on at epoch {newest}," in capfd.readouterr().err
    assert right == RESULTS


@pytest.mark.slow
@pytest.mark.parametrize("file", ["task-1", "manifest"])
def test_a_store_that_stays_busy_ends_the_job_and_keeps_its_checkpoints(s3, url, file):
    fail_in(url, 14)
    before = objects(url)
    s3.refuses = lambda request: "SlowDown" if request.key.endswith(file) else None
    with pytest.raises(CheckpointUnavailable, match="cannot read.*its checkpoints were left untouched"):
        job(url, checkpoint_every=2, checkpoint_timeout_s=0.2).start()
    assert objects(url) == before


def test_a_heartbeat_is_read_though_it_was_renewed_since_the_listing(s3, url):
    store, beat = CheckpointStore(url, "job"), first_heartbeat(RUN, alone=True)
    store.runs.write_heartbeat(beat)
    other_machine = s3fs.S3FileSystem(skip_instance_cache=True)

    def renew_before_a_read(request):
        if request.method == "GET" and "/live." in request.key:
            other_machine.pipe_file(f"bucket/{request.key}", replace(beat, beat=7).encode() + b"\n")

    other_machine.ls(url)
    s3.refuses = renew_before_a_read
    assert store.runs.heartbeats()[RUN].beat == 7


def test_the_first_of_two_writers_wins_though_s3fs_does_not_know_the_mode_create(s3, url, monkeypatch):
    files = StoreFiles(url, "job", trusting=False, patience_s=0)
    pipe_file = files.fs.pipe_file
    monkeypatch.setattr(files.fs, "pipe_file", lambda *both, mode=None, **others: pipe_file(*both, **others))
    for content in (b"first", b"second"):
        files.put_if_absent(f"{files.path}/note", content)
    assert files.fs.cat_file(f"{files.path}/note") == b"first"


@pytest.mark.parametrize(
    ("errors", "conditions"),
    [(["ConditionalRequestConflict", "SlowDown"], [True] * 3), (["NotImplemented"], [True, False])],
    ids=["a race", "no conditions"],
)
def test_a_write_drops_its_condition_only_if_the_store_has_none(s3, url, errors, conditions):
    files, left = StoreFiles(url, "job", trusting=False, patience_s=0), iter(errors)
    s3.refuses = lambda request: next(left, None) if request.method == "PUT" else None
    files.put_if_absent(f"{files.path}/note", b"first")
    assert [request.is_conditional for request in s3.seen if request.method == "PUT"] == conditions
    assert files.read(f"{files.path}/note", 100) == b"first"


def test_a_conditional_write_that_keeps_failing_is_an_error(s3, url):
    runs = CheckpointStore(url, "job").runs
    s3.refuses = lambda request: "ConditionalRequestConflict" if request.is_conditional else None
    with pytest.raises(CheckpointUnavailable, match="cannot write plan"):
        runs.propose(RUN, "plan", b"first")
    assert not objects(url)


def test_an_earlier_listing_does_not_hide_a_manifest(s3, url, monkeypatch):
    store = CheckpointStore(url, "job")
    manifest = make(store, STATES)
    other_machine, path = s3fs.S3FileSystem(skip_instance_cache=True), f"{store.path}/{NAME}/manifest"
    other_machine.rm_file(path)
    monkeypatch.setattr(store.files.fs, "invalidate_cache", lambda *_: None)  # another thread lists right afterwards
    assert len(store.sizes(NAME)) == 2
    other_machine.pipe_file(path, manifest.encode())
    assert store.manifest(NAME) == manifest


def test_a_mark_that_cannot_be_read_is_not_missing(s3, url):
    mark = StoreMark(url, ".unfinished.command")
    assert mark.read() == ""
    mark.write("series")
    s3.refuses = lambda request: "SlowDown"
    with pytest.raises(CheckpointUnavailable, match="cannot read .unfinished.command"):
        mark.read()


@pytest.mark.slow
def test_a_task_downloads_little_more_than_its_state_from_the_tasks_that_it_shares_with(s3, url, monkeypatch):
    store, rng, tasks = CheckpointStore(url, "job"), np.random.default_rng(0), 4
    model, fetched = rng.random(1 << 20), []
    states = [{"model": model, "own": rng.random(1 << 19)} for _ in range(tasks)]
    heads = [head_of(state, tasks=tasks, task=task) for task, state in enumerate(states)]
    files = [TaskFile(head, parts_of(state), lambda: True) for head, state in zip(heads, states, strict=True)]
    assert write_tasks(store, NAME, files, None)
    manifest = manifest_of(sizes=[store.sizes(NAME)[task] for task in range(tasks)])

    def counted(file, start, end, fetch=s3fs.S3File._fetch_range):
        fetched.append(len(data := fetch(file, start, end)))
        return data

    monkeypatch.setattr(s3fs.S3File, "_fetch_range", counted)
    targets = [bytearray(length) for length in heads[0].lengths]
    with store.open_task(manifest, 0) as reader:
        reader.fill(targets)
    assert targets == [part.tobytes() for part in states[0].values()]
    assert 1 <= sum(fetched) / sum(heads[0].lengths) <= 1.3


def test_a_misspelt_bucket_is_refused_and_not_created(s3):
    with pytest.raises(UsageError, match="names the bucket 'buckte', which does not exist"):
        job("s3://buckte/me").start()
    assert s3fs.S3FileSystem().ls("", refresh=True) == ["bucket"]


def test_rights_on_a_prefix_suffice_to_write_resume_and_prune(s3, url, right, caplog):
    def policy(request):
        names = [request.key] if request.key else request.query.get("prefix", [""])
        deletes_objects = "delete" in request.query
        return None if deletes_objects or names[0].startswith("me/") else "AccessDenied"

    s3.refuses = policy
    s3fs.S3FileSystem().invalidate_cache()
    fail_in(url, 14)
    assert job(url, checkpoint_every=4, resume="require").start() == 0
    assert right == RESULTS
    assert len(complete(url)) == 2
    assert "NO CHECKPOINT" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("size", [10, 1 << 20])
def test_an_abandoned_file_is_never_published_and_leaves_an_earlier_one_alone(s3, url, size):
    store, state = CheckpointStore(url, "job"), {"w": np.zeros(size)}
    make(store, STATES)
    before = objects(url)
    s3.seen.clear()
    answers = iter([True, True])
    assert not store.write_task(head_of(state), parts_of(state), lambda: next(answers, False))
    gc.collect()
    assert not [request for request in s3.seen if request.method != "GET"]
    assert objects(url) == before


def test_names_with_colons_and_brackets_are_places_of_their_own(url):
    stores = [CheckpointStore(f"{url}/{name}", "job") for name in ("lr[1]", "lr1", "Net::v1", "Net::v2")]
    for store in stores:
        make(store, STATES)
    stores[0].remove(NAME)
    stores[2].remove(NAME)
    assert [store.names() for store in stores] == [[], [NAME], [], [NAME]]
