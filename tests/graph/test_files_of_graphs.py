"""A graph names the files that a failure would damage or has damaged, and no others."""

from __future__ import annotations

import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.state import emptied_files

EPOCHS = 6


def run(init, step, **options):
    class Node(tg.Task):
        def init(self, framework):
            init(self)

        def set_epoch(self, ctx, epoch):
            ctx.compose(lambda ins, outs: step(self, epoch))

        def add(self):
            self.data[:] += 1

    job = tg.Job("files", 1, epochs=EPOCHS, progress="off", **options)
    job.set_task_builder(lambda task_id: Node())
    assert job.start() == 0


# ---- arrays on disk ----


@pytest.fixture(params=["memmap", "h5py", "netCDF4", "zarr"])
def on_disk(request, tmp_path):
    """Return an array of zeros in a file."""
    path = tmp_path / "data"
    with ExitStack() as stack:
        if request.param == "memmap":
            array = np.memmap(path, float, "w+", shape=EPOCHS)
        elif request.param == "h5py":
            array = stack.enter_context(pytest.importorskip("h5py").File(path, "w")).create_dataset("x", EPOCHS, float)
        elif request.param == "netCDF4":
            file = stack.enter_context(pytest.importorskip("netCDF4").Dataset(path, "w"))
            array = file.createVariable("x", float, file.createDimension("n", EPOCHS))
        else:
            array = pytest.importorskip("zarr").create_array(path, shape=(EPOCHS,), dtype=float)
        array[:] = 0
        yield array


def adds_to_all(task, epoch):
    task.data[:] += 1


def adds_to_its_row(task, epoch):
    task.data[epoch] += 1


def reads_and_writes_back(task, epoch):
    old = task.data[:]
    task.data[:] = old + 1


def add_to(array):
    array[:] += 1


def adds_in_a_function(task, epoch):
    add_to(task.data)


@pytest.mark.parametrize("step", [adds_to_all, adds_to_its_row, reads_and_writes_back, adds_in_a_function])
def test_an_array_on_disk_that_epochs_accumulate_into_is_named(on_disk, step):
    with pytest.raises(tg.UsageError, match=r"NOT PROTECTED: self\.data of task 0 is an array on disk"):
        run(lambda task: setattr(task, "data", on_disk), step, strict=True)


def writes_its_row(task, epoch):
    task.data[epoch] = epoch


def overwrites_all(task, epoch):
    task.data[:] = epoch
    task.data[:] += 1


def continues_the_previous_row(task, epoch):
    task.data[epoch] = task.data[epoch - 1] + 1


def scales_a_copy(task, epoch):
    row = np.array(task.data[:])
    row *= 2


def adds_on_commit(task, epoch):
    task.ctx.on_commit(task.add)


@pytest.mark.parametrize(
    "step", [writes_its_row, overwrites_all, continues_the_previous_row, scales_a_copy, adds_on_commit]
)
def test_epochs_that_can_be_repeated_may_use_an_array_on_disk(on_disk, step, caplog):
    run(lambda task: setattr(task, "data", on_disk), step, strict=True)
    assert not caplog.text


def test_an_array_on_disk_may_be_scratch(tmp_path, caplog):
    array = tg.scratch(np.memmap(tmp_path / "data", float, "w+", shape=EPOCHS))
    run(lambda task: setattr(task, "data", array), adds_to_all, strict=True)
    assert not caplog.text


def test_each_array_within_a_file_is_judged_by_itself(tmp_path):
    def step(task, epoch):
        task.file["latest"][:] = epoch
        task.file["sums"][:] += 1

    with pytest.importorskip("h5py").File(tmp_path / "data", "w") as file:
        file["latest"], file["sums"] = np.zeros((2, 2))
        with pytest.raises(tg.UsageError, match=r"NOT PROTECTED: self\.file of task 0 is an array on disk"):
            run(lambda task: setattr(task, "file", file), step, strict=True)


# ---- emptied files ----


def append(epoch):
    with open("series", "a") as file:
        print(epoch, file=file)


def appends(task, epoch):
    task.ctx.on_commit(append, epoch)


def write(text):
    Path("series").write_text(text)


def writes_once(task, epoch):
    if epoch == 0:
        task.ctx.on_commit(write, "header\n0\n")


def rewrites(task, epoch):
    task.ctx.on_commit(write, f"epoch {epoch}\n")


def replace_by_header():
    Path("draft").write_text("header\n")
    Path("draft").replace("series")


def remove_and_write_header():
    Path("series").unlink(missing_ok=True)
    write("header\n")


def write_header_once():
    if not Path("series").exists():
        write("header\n")


def trim():
    write("".join(Path("series").read_text().splitlines(keepends=True)[:2]) if Path("series").exists() else "")


@pytest.fixture
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    emptied_files.take_emptied()  # those of earlier tests
    return tmp_path


@pytest.mark.parametrize("empty", [lambda: write("header\n"), replace_by_header, remove_and_write_header])
def test_an_init_that_empties_a_series_is_named_and_the_content_is_kept(here, empty):
    with pytest.raises(tg.UsageError, match=r"NOT PROTECTED: series is missing what on_commit had written") as refused:
        run(lambda task: empty(), appends, strict=True, rehearse=1)
    kept = re.search(r"The old content is in (\S+)\. ", str(refused.value))[1]
    assert Path(kept).read_text() == "header\n0\n"


def test_a_file_that_on_commit_never_writes_again_is_named_at_the_end(here, caplog):
    run(lambda task: write("header\n"), writes_once, rehearse=1, strict=False)
    assert "NOT PROTECTED: series is missing" in caplog.text
    assert [path.read_text() for path in here.glob("series.old-*")] == ["header\n0\n"]


def test_a_file_that_is_too_large_to_keep_is_still_named(here, caplog, monkeypatch):
    monkeypatch.setattr(emptied_files, "MOST_KEPT", 3)
    run(lambda task: write("header\n"), appends, rehearse=1, strict=False)
    assert "NOT PROTECTED: series is missing" in caplog.text
    assert "old content" not in caplog.text


@pytest.mark.parametrize(
    ("prepare", "step"),
    [
        (write_header_once, appends),
        (trim, appends),
        (lambda: write("not yet"), rewrites),
        (lambda: Path("started").write_text(str(len(Path("series").read_text()))), appends),
    ],
)
def test_an_init_may_write_files_if_no_result_is_lost(here, caplog, prepare, step):
    Path("series").touch()
    run(lambda task: prepare(), step, strict=True, rehearse=1)
    assert not caplog.text
    assert not list(here.glob("*.old-*"))


def test_a_job_that_starts_from_the_beginning_may_empty_the_files_of_an_earlier_one(here, caplog):
    for _ in range(2):
        run(lambda task: write("header\n"), appends, strict=True)
    assert (caplog.text, [path.name for path in here.iterdir()]) == ("", ["series"])


PROGRAM = """
import os, sys, time
import taskgraph as tg
{driver}

def append(task, epoch):
    {append}

class Probe(tg.Task):
    def init(self, framework):
        {init}

    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: time.sleep(0.01))
        ctx.on_commit(append, ctx.task_id, epoch)

job = tg.Job("probes", int(sys.argv[1]), epochs=int(sys.argv[2]), protect_every=1, progress="off")
job.set_task_builder(lambda task_id: Probe())
sys.exit(job.start())
"""
APPEND = "with open(f'series{task}', 'a') as file: print(epoch, file=file)"


def epochs_in_text(path):
    return path.read_text().split()


def epochs_in_hdf5(path):
    with pytest.importorskip("h5py").File(path) as file:
        return list(file)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("driver", "append", "read"),
    [
        ("open('series0', 'w').close()", APPEND, epochs_in_text),
        (
            "import h5py; h5py.File('series0', 'w').close()",
            "with h5py.File('series0', 'a') as file: file[str(epoch)] = epoch",
            epochs_in_hdf5,
        ),
    ],
    ids=["text", "HDF5"],
)
def test_a_driver_that_empties_a_file_on_a_resume_is_named(tmp_path, monkeypatch, driver, append, read):
    (tmp_path / "probes.py").write_text(PROGRAM.format(driver=driver, append=append, init="pass"))
    monkeypatch.setenv("TASKGRAPH_CHECKPOINT", "saved")
    monkeypatch.setenv("TASKGRAPH_STRICT", "0")
    first, second = (
        subprocess.run(
            [sys.executable, "probes.py", "1", epochs], cwd=tmp_path, capture_output=True, text=True, timeout=120
        )
        for epochs in ("3", "5")
    )
    assert "NOT PROTECTED" not in first.stderr
    assert "NOT PROTECTED: series0 is missing" in second.stderr, second.stderr
    (kept,) = tmp_path.glob("series0.old-*")
    assert read(kept) + read(tmp_path / "series0") == list("01234")


def test_no_row_is_lost_when_an_heir_empties_a_file(mpirun, tmp_path):
    init = "open(f'series{framework.task_id}', 'w').close()"
    program = PROGRAM.format(driver=f"os.chdir({str(tmp_path)!r}); sys.argv[1:] = 3, 60", append=APPEND, init=init)
    env = {"TASKGRAPH_FAULTS": "kill rank=1 epoch=30", "TASKGRAPH_STRICT": "0"}
    done = mpirun.run(program, ranks=3, ulfm=True, env=env)
    assert done.status == 0, done
    assert list(tmp_path.glob("*.old-*")), done
    for name in ("series0", "series1", "series2"):
        rows = {row for path in tmp_path.glob(f"{name}*") for row in epochs_in_text(path)}
        assert rows == set(map(str, range(60))), done
        is_complete = len(set(epochs_in_text(tmp_path / name))) == 60
        assert is_complete != bool(re.search(f"NOT PROTECTED: .*{name}.* is missing", done.stderr)), done
