"""Where the checkpoints of a text lie, and that those of a version that read the text otherwise are found."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import fsspec
import pytest
from fsspec.implementations.local import LocalFileSystem
from hypothesis import given
from hypothesis import strategies as st
from test_checkpoint_single_process import RESULTS, complete, fail_in, job

import taskgraph as tg
from taskgraph.core.checkpoints.place import locate
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.protocol.checkpoints import KEEP, Manifest


@pytest.fixture
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SCRATCH", raising=False)
    return tmp_path


@given(st.text("ab:/[]*?#%@ .=é", min_size=1).filter(lambda name: name[-1] != "/"), st.sampled_from(["", "file://"]))
def test_a_path_is_a_path_whatever_characters_it_has(name, scheme):
    place = locate(f"{scheme}/scratch/{name}", {})
    assert (type(place.fs), place.path) == (LocalFileSystem, f"/scratch/{name}")


@pytest.mark.parametrize(
    ("text", "path"),
    [
        ("Net::v1", "{here}/Net::v1"),
        ("./ck/", "{here}/ck"),
        ("~/ck", os.path.expanduser("~/ck")),
        ("$SCRATCH/ck", "/big/ck"),
        ("file://${SCRATCH}2/ck", "/big2/ck"),
        ("costs$/ck", "{here}/costs$/ck"),
        ("memory://store$SCRATCH/Net::v1", "/store/big/Net::v1"),
    ],
)
def test_variables_and_the_home_are_expanded(here, text, path):
    assert locate(text, {"SCRATCH": "/big"}).path == path.format(here=here)


def test_a_password_may_have_a_dollar_and_is_not_shown(capfd):
    url = "memory://me:pa$word@host/ck"
    fail_in(url, 14)
    assert job(url).start() == 0
    said = capfd.readouterr().err
    assert " at memory://host/ck" in said
    assert "word" not in said


@pytest.mark.parametrize(
    ("place", "said"),
    [
        ("$SCRATCH/ck", "refers to the variable SCRATCH, which is not set"),
        (Path("s3://bucket/ck"), "begins with s3://"),
    ],
)
def test_a_mistake_is_refused_and_nothing_is_created(here, place, said):
    made = tg.Job("job", 1, epochs=1, checkpoint=place)
    made.set_task_builder(lambda task: tg.Task())
    with pytest.raises(tg.UsageError, match=said):
        made.start()
    assert not list(here.iterdir())


def test_jobs_whose_paths_differ_after_two_colons_share_nothing(here, capfd):
    for place in ("sweep/Net", "sweep/Net::v1", "sweep/Net::v2"):
        fail_in(place, 14)
    assert "goes on" not in capfd.readouterr().err
    assert sorted(path.name for path in (here / "sweep").iterdir()) == ["Net", "Net::v1", "Net::v2"]


def written_before_revision_1(place: Path) -> int:
    newest = fail_in(place, 14)
    for file in place.glob("*/*/manifest"):
        file.write_bytes(replace(Manifest.decode(file.read_bytes()), revision=0).encode())
    return newest


@pytest.mark.parametrize(("text", "former"), [("sweep/Net::v1", "sweep/Net"), ("$SCRATCH/ck", "$SCRATCH/ck")])
def test_checkpoints_at_the_former_place_are_gone_on_from_and_left_alone(here, monkeypatch, capfd, text, former):
    newest = written_before_revision_1(here / "old")
    (here / former).parent.mkdir()
    (here / "old").rename(here / former)
    before = sorted((here / former).rglob("*"))
    monkeypatch.setenv("SCRATCH", str(here / "big"))
    assert tg.load_checkpoint(text).epoch == newest
    assert job(text, checkpoint_every=4).start() == 0
    assert f"goes on at epoch {newest}," in capfd.readouterr().err
    resumed = dict(RESULTS)
    assert job(text).start() == 0
    assert "goes on" not in capfd.readouterr().err
    assert resumed == RESULTS
    assert sorted((here / former).rglob("*")) == before


def test_a_directory_with_a_dollar_in_its_name_is_used_if_no_variable_has_that_name(here):
    newest = written_before_revision_1(here / "old")
    (here / "old").rename(here / "$SCRATCH")
    assert tg.load_checkpoint("$SCRATCH").epoch == newest


class OtherNumbers(LocalFileSystem):
    """A server on which this user has another number, as over sftp."""

    protocol = "numbers"

    @classmethod
    def _strip_protocol(cls, path):
        return super()._strip_protocol(os.fspath(path).removeprefix("numbers://"))

    def info(self, path, **options):
        about = super().info(path, **options)
        return about | {"uid": about["uid"] + 4711}


def test_old_checkpoints_are_removed_from_a_server_with_other_numbers_for_users(tmp_path):
    fsspec.register_implementation("numbers", OtherNumbers, clobber=True)
    url = f"numbers://{tmp_path}"
    fail_in(url, 27)
    assert job(url, checkpoint_every=4).start() == 0
    assert len(complete(url)) == len(CheckpointStore(url, "alone").names()) == KEEP
