"""What the errors of other filesystems than S3 mean. Those of gcsfs and adlfs are imitated."""

from __future__ import annotations

import errno
import os

import pytest

from taskgraph.core.checkpoints.heartbeat import first_heartbeat
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.errors import CheckpointError, CheckpointUnavailable, UsageError
from tests.helpers.checkpointed import RUN


def answer(**attributes):
    """Return an error like gcsfs's, which has a ``code``, or like Azure's, which has a ``status_code``."""
    return type("HttpError", (Exception,), attributes)()


def raising(error):
    def call(*arguments, **options):
        raise error

    return call


@pytest.fixture
def store(tmp_path):
    store = CheckpointStore(f"memory://{tmp_path.name}", "job")
    store.files.make(store.path)
    yield store
    store.files.fs.rm(store.files.parent, recursive=True)


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (OSError("Forbidden: b/bucket/o"), CheckpointError),
        (answer(code=401), CheckpointError),
        (answer(status_code=403), CheckpointError),
        (answer(status_code=404), UsageError),
        (answer(code=429), CheckpointUnavailable),
        (answer(status_code=503), CheckpointUnavailable),
        (OSError("Connection reset"), CheckpointUnavailable),
    ],
)
def test_a_refusal_and_a_misspelt_container_are_told_from_an_outage(store, monkeypatch, error, kind):
    store.files.has_objects = True
    monkeypatch.setattr(store.files.fs, "pipe_file", raising(error))
    with pytest.raises(kind) as raised:
        store.runs.write_heartbeat(first_heartbeat(RUN, alone=True))
    assert raised.type is kind


def test_a_heartbeat_on_a_failing_disk_is_not_missing(tmp_path, monkeypatch):
    runs = CheckpointStore(str(tmp_path), "job").runs
    runs.write_heartbeat(first_heartbeat(RUN, alone=True))
    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", raising(OSError(errno.EIO, os.strerror(errno.EIO))))
        with pytest.raises(CheckpointUnavailable, match="Input/output error"):
            runs.sees_heartbeat(RUN)


def test_a_file_stays_if_the_connection_breaks_while_it_is_replaced(store, monkeypatch):
    files, path = store.files, f"{store.path}/manifest"
    files.put_bytes(path, b"old")

    def disconnect(*paths):
        monkeypatch.setattr(files.fs, "info", raising(ConnectionError()))
        raise ConnectionError

    monkeypatch.setattr(files.fs, "mv", disconnect)
    with pytest.raises(ConnectionError):
        files.put_bytes(path, b"new")
    monkeypatch.undo()
    assert files.read(path, 10) == b"old"


def test_a_file_is_replaced_though_the_filesystem_does_not_rename_over_it(store, monkeypatch):
    files, path, move = store.files, f"{store.path}/manifest", store.files.fs.mv
    monkeypatch.setattr(
        files.fs, "mv", lambda old, new: (raising(OSError()) if files.fs.exists(new) else move)(old, new)
    )
    for content in (b"old", b"new"):
        files.put_bytes(path, content)
    assert (files.names(store.path), files.read(path, 10)) == (["manifest"], b"new")
