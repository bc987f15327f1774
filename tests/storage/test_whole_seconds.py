"""No file is lost or misread because its times are whole seconds. Each test acts within one second if it can."""

import os
import tempfile
import threading
import time

import pytest

import taskgraph as tg
from taskgraph.core.stored import job_files
from taskgraph.core.system.file_use import FileUse
from taskgraph.loops.outputs import unseen
from taskgraph.loops.outputs.file_tree import FileTree
from taskgraph.loops.outputs.temporaries import SavedTemporary, Temporaries, _Temporary
from taskgraph.loops.outputs.written_files import WrittenFiles
from taskgraph.loops.run.sandbox import recording, undone_files
from taskgraph.loops.run.sandbox.kept_files import keep_files, release_files

pytestmark = pytest.mark.slow


@pytest.fixture
def place(mount):
    (place,) = mount().hosts
    time.sleep(1.02 - time.time() % 1)
    return place


@pytest.fixture
def undo(caplog):
    """Return a function that declares the steps since some time undone."""

    def undo(since):
        undone_files.hide_files(threading.get_ident(), since, time.time_ns())
        undone_files.refuse_files(threading.get_ident())

    yield undo
    undone_files.allow_files()


def test_a_file_that_this_process_wrote_in_an_undone_step_is_not_read(place, undo):
    since = time.time_ns()
    (place / "count").write_text("1")
    undo(since)
    with pytest.raises(tg.UsageError, match="contains the work of steps that a failure has undone"):
        (place / "count").read_text()


def test_a_file_that_a_dead_process_may_have_written_in_an_undone_step_gets_a_warning(place, undo, caplog):
    since = time.time_ns()
    os.mknod(place / "made")
    undo(since)
    assert (place / "made").read_text() == ""
    assert "made may contain the work of steps that a failure has undone" in caplog.text
    undone_files.look_for(place / "made")
    assert "on this file system it cannot be hidden" in caplog.text


def test_a_file_that_a_repeated_step_has_written_in_another_process_is_read(place, undo, caplog):
    undo(time.time_ns() - 5 * 10**9)
    (place / "result").write_text("1")
    undone_files._made_again.clear()
    undone_files._opened_at.clear()
    assert (place / "result").read_text() == "1"
    assert not caplog.text


def test_the_repeated_setup_code_can_add_to_a_file_that_it_has_just_created(place):
    keep_files(threading.get_ident())
    try:
        for line in "ab":
            with open(place / "new", "a") as file:
                file.write(line)
    finally:
        release_files(threading.get_ident())
    assert (place / "new").read_text() == "ab"


def test_the_repeated_setup_code_reads_what_a_file_had_before_the_loop(place):
    (place / "input").write_text("old")
    answers = recording.Recording({f"{recording.CONTENT}{place}/input": [recording._content_of(f"{place}/input")]})
    (place / "input").write_text("new")
    recording._of_threads[threading.get_ident()] = answers
    try:
        assert recording.earlier_content(place / "input") == b"old"
    finally:
        recording.stop_recording()


def test_a_step_that_keeps_the_size_of_a_file_of_the_setup_code_has_changed_it(place):
    (place / "state").write_text("old")
    written = WrittenFiles()
    written.begin_loop([str(place / "state")])
    (place / "state").write_text("new")
    assert str(place / "state") in written.changed()


def test_a_step_that_keeps_the_size_of_a_temporary_file_has_it_saved(place):
    temporaries, folder = Temporaries(lambda path: False), tempfile.mkdtemp(dir=place)
    temporaries._made[folder] = _Temporary(folder, ("line", 0), is_direct=True)
    (place / folder / "state").write_text("old")
    temporaries.begin_loop()
    (place / folder / "state").write_text("new")
    (saved,) = temporaries.take(bool, ())
    assert FileTree(*SavedTemporary(*saved).tree).changed == {"/state": b"new"}


def test_a_change_that_the_journal_has_not_seen_is_found(place):
    boundary = time.time_ns()
    (place / "output").write_text("row")
    assert unseen.changed_since(str(place), boundary, bool) == [str(place / "output")]


def test_a_file_that_a_job_updates_in_place_counts_as_its_output(place):
    (place / "frames").write_text("old")
    use = FileUse()
    use.writes(str(place / "frames"), os.O_RDWR)
    (place / "frames").write_text("new")
    assert str(place / "frames") in use.turn().written


def test_an_input_that_has_changed_just_after_a_checkpoint_is_newer_than_it(place):
    written = time.time()
    (place / "input").write_text("new")
    assert job_files._is_newer(str(place / "input"), written)
