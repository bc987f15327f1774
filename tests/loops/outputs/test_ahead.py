"""Under `tg.steps`, no file ends with the work of a step twice: it is rolled back, or else the job fails."""

import sqlite3
import time
from contextlib import closing

import numpy as np
import pytest

from taskgraph.launch.preload import LIBRARY
from taskgraph.loops.outputs import reasons
from tests.helpers.scripts import run, write
from tests.loops.outputs.test_file_laws import PRELOADED
from tests.loops.outputs.test_outputs import failed_in_step_5, lines, refused, resumed

pytestmark = pytest.mark.skipif(not LIBRARY.exists(), reason="libjournal.so is not built")

PLAIN = {"ranks": None}
launches = pytest.mark.parametrize("launch", [PRELOADED, PLAIN], ids=["preloaded", "plain"])


def rows(path):
    with closing(sqlite3.connect(path)) as table:
        return [step for (step,) in table.execute("select step from rows")]


def with_database(folder, statement, key, launch):
    with closing(sqlite3.connect(folder / "rows.db")) as table:
        table.execute(f"create table rows (step integer {key})")
    before = "    import sqlite3\n    table = sqlite3.connect('rows.db', isolation_level=None)"
    return failed_in_step_5(
        folder, f"        table.execute('{statement} into rows values (?)', [step])", before, **launch
    )


@pytest.mark.soak_except(0, 3)
@launches
@pytest.mark.parametrize("stays_open", [False, True])
def test_appends_to_an_older_file_in_a_temporary_directory_are_rolled_back(tmp_path, launch, stays_open):
    (tmp_path / "log").write_text("old\n")
    before, body = "    held = open('../log', 'a')", "        print(step, file=held)"
    if not stays_open:
        before, body = "", "        append('../log', step)"
    done = resumed(failed_in_step_5(tmp_path / "work", body, before, **launch), **launch)
    assert (tmp_path / "log").read_text() == lines("old", *range(8)) and "may differ" not in done.stderr, done


UPDATES = {
    "in each step": ("", "        with open('total', 'r+') as file: add(file, step)"),
    "first in an undone step": ("", "        with open('total', 'r+' if step > 4 else 'r') as file: add(file, step)"),
    "by a path": ("    import pathlib", "        with pathlib.Path('total').open('r+') as file: add(file, step)"),
    "kept open": ("    file = open('total', 'r+')", "        add(file, step)"),
}
ADD = """
    def add(file, step):
        file.seek(0)
        total = int(file.read())
        if file.writable():
            file.seek(0), file.write(str(total + step)), file.flush()
"""


@pytest.mark.soak_except(0, 7)
@launches
@pytest.mark.parametrize("how", UPDATES)
def test_an_older_file_that_steps_read_and_overwrite_is_rolled_back(tmp_path, launch, how):
    (tmp_path / "total").write_text("90")
    before, body = UPDATES[how]
    done = resumed(failed_in_step_5(tmp_path, body, ADD + before, **launch), **launch)
    assert int((tmp_path / "total").read_text()) == 90 + sum(range(5 if "undone" in how else 0, 8)), done
    assert "may differ" not in done.stderr, done


BY_OTHER_CODE = {
    "a child rewrites it": "os.system(f'echo $(($(cat total) + {step})) > total')",
    "a child replaces it": "os.system(f'echo $(($(cat total) + {step})) > new && mv new total')",
    "a child writes in place": "os.system(f'echo $(($(cat total) + {step})) 1<> total')",
    "a descriptor": "fd = os.open('total', os.O_RDWR); os.pwrite(fd, b'%d' % (int(os.read(fd, 9)) + step), 0)",
}


@pytest.mark.soak_except(0, 3)
@pytest.mark.parametrize("how", BY_OTHER_CODE)
def test_so_is_the_restart_file_of_a_solver_that_each_step_calls(tmp_path, how):
    (tmp_path / "total").write_text("90")
    done = resumed(failed_in_step_5(tmp_path, f"        {BY_OTHER_CODE[how]}", **PRELOADED), **PRELOADED)
    assert int((tmp_path / "total").read_text()) == 90 + sum(range(8)) and "may differ" not in done.stderr, done


def test_a_step_does_not_skip_its_work_for_a_file_that_a_child_of_an_undone_step_has_begun(tmp_path):
    body = "        os.path.exists(f'out{step}') or os.system(f'echo {step != 5 or os.path.exists(BUG)} > out{step}')"
    resumed(failed_in_step_5(tmp_path, body, "    BUG = 'once.bug'", **PRELOADED), **PRELOADED)
    assert [(tmp_path / f"out{step}").read_text() for step in range(8)] == ["True\n"] * 8


@pytest.mark.soak
def test_an_updated_file_keeps_what_somebody_else_has_written_since(tmp_path):
    (tmp_path / "total").write_text("90")
    script = failed_in_step_5(tmp_path, UPDATES["in each step"][1], ADD, **PRELOADED)
    (tmp_path / "total").write_text("1000")
    done = resumed(script, strict=0, **PRELOADED)
    assert (tmp_path / "total").read_text() == "1018" and reasons.DISTURBED in done.stderr, done


@pytest.mark.soak
def test_a_log_that_has_vanished_from_a_temporary_directory_ends_the_job(tmp_path):
    script = failed_in_step_5(tmp_path / "work", "        append('../log', step)", **PLAIN)
    (tmp_path / "log").unlink()
    refused(script, "log", reasons.VANISHED, **PLAIN)


def test_a_file_that_a_shell_has_created_by_appending_in_an_undone_step_is_rolled_back(tmp_path):
    script = failed_in_step_5(tmp_path, "        step < 5 or os.system(f'echo {step} >> late')", **PRELOADED)
    done = resumed(script, **PRELOADED)
    assert (tmp_path / "late").read_text() == lines(5, 6, 7) and "may differ" not in done.stderr, done


@pytest.mark.soak_except(0)
@launches
def test_a_row_is_not_added_twice_to_a_database_that_is_older_than_the_job(tmp_path, launch):
    script = with_database(tmp_path, "insert", "", launch)
    for _ in range(2):
        done = run(script, checkpoint="saved", **launch)
        assert done.status == 1 and "NOT PROTECTED: these files would differ" in done.stderr, done
        assert rows(tmp_path / "rows.db") == [*range(6)]
    resumed(script, strict=0, **launch)


@pytest.mark.soak
@launches
def test_rows_that_the_repeat_replaces_raise_no_alarm(tmp_path, launch):
    resumed(with_database(tmp_path, "insert or replace", "primary key", launch), **launch)
    assert rows(tmp_path / "rows.db") == [*range(8)]


@pytest.mark.soak
@pytest.mark.parametrize(("change", "status"), [("[step] = step", 0), ("[step] += step", 1)])
def test_an_older_mapped_array_may_be_written_again_but_not_added_to(tmp_path, change, status):
    np.save(tmp_path / "sums.npy", np.zeros(8))
    time.sleep(0.1)  # the clock of files ticks in milliseconds, and this one must be older than the job
    script = failed_in_step_5(tmp_path, f"        np.load('sums.npy', mmap_mode='r+'){change}", **PRELOADED)
    done = run(script, checkpoint="saved", **PRELOADED)
    assert (done.status, np.load(tmp_path / "sums.npy")[5]) == (status, 5), done


@pytest.mark.soak
@launches
@pytest.mark.parametrize("size", ["step + 1", "len(file['rows']) + 1"])
def test_an_older_data_set_may_take_its_size_from_itself_only_if_it_is_rolled_back(tmp_path, launch, size):
    h5py = pytest.importorskip("h5py")
    with h5py.File(tmp_path / "rows.h5", "w") as file:
        file.create_dataset("rows", (0,), float, maxshape=(None,))
    body = f"        with h5py.File('rows.h5', 'a') as file: file['rows'].resize(({size},)); file['rows'][-1] = step"
    done = run(failed_in_step_5(tmp_path, body, "    import h5py", **launch), checkpoint="saved", **launch)
    is_refused = launch is PLAIN and "len" in size
    with h5py.File(tmp_path / "rows.h5") as file:
        assert (done.status, list(file["rows"])) == (is_refused, [*range(6 if is_refused else 8)]), done


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("then", ["", "&& rmdir run{step}"], ids=["to a directory", "dangling"])
def test_a_link_that_each_step_follows_and_moves_on_is_rolled_back(tmp_path, then):
    body = f"""
        append("log", os.readlink("latest") if step else "none")
        os.system(f"mkdir run{{step}} && ln -sfn run{{step}} latest {then}")"""
    done = resumed(failed_in_step_5(tmp_path, body, **PRELOADED), **PRELOADED)
    assert (tmp_path / "log").read_text() == lines("none", *(f"run{step}" for step in range(7))), done
    assert "may differ" not in done.stderr, done


def test_a_pipe_to_a_child_is_refused_with_a_remedy_of_its_own(tmp_path):
    source = """
        import subprocess
        child = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
        for step in tg.steps(3):
            child.stdin.write(b"a line")
    """
    done = run(write(tmp_path, source), checkpoint="saved", **PLAIN)
    assert done.status == 1 and "child.stdin is a pipe" in done.stderr and "before the loop" not in done.stderr, done
