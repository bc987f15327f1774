"""A directory may be removed while we list it: by another rank, or by another job."""

from __future__ import annotations

import errno
import itertools
import os
import shutil

import pytest

from taskgraph.config import Config
from taskgraph.core.engine.host.stale_runs import in_use
from taskgraph.core.system.listing import matching
from taskgraph.loops.outputs import reasons
from taskgraph.loops.outputs.claims import ENDED, claims
from taskgraph.loops.outputs.places import JournalPlaces


def remove_at_listing(monkeypatch, number, directory):
    """Let another process remove a directory just before this one opens some directory for the `number`-th time."""
    scandir, calls = os.scandir, itertools.count()

    def overtaken(path):
        if next(calls) == number:
            shutil.rmtree(directory)
        return scandir(path)

    monkeypatch.setattr(os, "scandir", overtaken)


@pytest.fixture
def places(tmp_path):
    places = JournalPlaces(str(tmp_path), {})
    places.name_job(Config(name="job", num_tasks=2))
    places.directory.mkdir(parents=True)
    (places.directory.parent / ENDED).mkdir()
    return places


@pytest.mark.parametrize("listing", range(5))
def test_a_rank_ends_well_if_another_one_has_tidied_up_first(places, tmp_path, monkeypatch, listing):
    remove_at_listing(monkeypatch, listing, places.directory.parent)
    places.clear()
    places.remove_empty()
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize("listing", range(3))
def test_a_job_that_ends_during_the_resume_of_another_one_has_no_claims(places, monkeypatch, listing):
    remove_at_listing(monkeypatch, listing, places.directory.parent)
    assert claims(places.directory / "job.1-1-1", 1, {"log.txt"}, set()) == {}


@pytest.mark.parametrize("listing", range(2))
def test_the_directory_of_a_host_that_is_just_being_removed_is_not_in_use(tmp_path, monkeypatch, listing):
    (tmp_path / "host" / "ranks").mkdir(parents=True)
    (tmp_path / "host" / "owner").touch()
    remove_at_listing(monkeypatch, listing, tmp_path / "host")
    assert not in_use(tmp_path / "host")


@pytest.mark.parametrize("function", ["scandir", "listdir"])
def test_a_disk_that_fails_is_not_taken_for_the_absence_of_other_jobs(places, monkeypatch, function):
    def failing(path):
        raise OSError(errno.EIO, "the disk fails")

    (places.directory / "other.2-2-2").mkdir()
    with monkeypatch.context() as patch:
        patch.setattr(os, function, failing)
        assert claims(places.directory / "job.1-1-1", 1, {"log.txt"}, set()) == {"log.txt": reasons.UNREAD}


@pytest.mark.parametrize("pattern", ["*", "of-*/*", "*/*", "none/*"])
def test_a_listing_has_hidden_files_and_takes_the_name_of_its_directory_as_text(tmp_path, pattern):
    home = tmp_path / "run[1]*"
    for name in (".hidden", "of-a/.job", "of-b/job/0.log"):
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).touch()
    assert sorted(matching(home, pattern)) == sorted(home.glob(pattern))
