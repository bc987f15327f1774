"""When the code before a loop runs again, it finds what it found the first time."""

from __future__ import annotations

import glob
import json
import os
import tempfile
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import date, datetime
from pathlib import Path

import numpy as np
import pytest

import taskgraph as tg

STEPS = 6


def looks_for_its_restart_file(comm):
    total, start = 0, 0
    if os.path.exists("restart.npz"):
        start = int(np.load("restart.npz")["step"])
        total = comm.bcast(total)
    for step in comm.steps(start, STEPS):
        total += comm.allreduce(step)
        np.savez("restart.npz", step=step)
    return total, start


def opens_its_restart_file(comm):
    try:
        start = int(Path(f"step{comm.rank}").read_text())
    except FileNotFoundError:
        start = comm.allreduce(1)
    for step in comm.steps(start, STEPS):
        Path(f"step{comm.rank}").write_text(f"{step}")
    return start, Path(f"step{comm.rank}").read_text()


def numbers_its_directories(comm):
    runs = f"run{comm.rank}-"
    folder = Path(f"{runs}{len(glob.glob(f'{runs}*'))}-{len(os.listdir())}")
    comm.barrier()
    folder.mkdir()
    for step in comm.steps(STEPS):
        (folder / f"{step}").touch()
    return folder.name, len(glob.glob(f"{runs}*")), len(list(folder.iterdir()))


def names_its_directories_after_the_time(comm):
    names = f"{datetime.now():%H%M%S%f}", f"{time.time()}", f"{uuid.uuid4()}", f"{date.today()}-{time.strftime('%S')}"
    folders = [Path(f"{comm.rank}", name) for name in names]
    for folder in folders:
        folder.mkdir(parents=True, exist_ok=True)
    for _ in comm.steps(STEPS):
        comm.barrier()
    return len(os.listdir(f"{comm.rank}"))


def has_a_temporary_directory(comm):
    with tempfile.TemporaryDirectory(dir=".") as folder:
        for step in comm.steps(STEPS):
            Path(folder, f"{step}").touch()
        found = len(os.listdir(folder))
    return found, os.path.exists(folder)


def draws_without_a_seed(comm):
    data, others = np.random.default_rng().random(300_000), np.random.RandomState().rand(300_000)
    start = data[0], others[0]
    for _ in comm.steps(STEPS):
        is_same = start == (data[0], others[0])
    return is_same


def goes_on_from_an_older_restart_file(comm):
    path = Path(f"stage{comm.rank}")
    first, total = json.loads(path.read_text()) if path.exists() else (0, 0)
    for stage in range(first, 3):
        for step in comm.steps(2):
            total += comm.allreduce(step + stage)
        path.write_text(json.dumps([stage + 1, total]))
    return first, total


def removes_the_file_that_it_has_read(comm):
    older = sorted(glob.glob(f"state{comm.rank}.*"))
    total = int(Path(older[-1]).read_text()) if older else 0
    for step in comm.steps(STEPS):
        total += step
        Path(f"state{comm.rank}.{step}").write_text(f"{total}")
        for path in sorted(glob.glob(f"state{comm.rank}.*"))[:-2]:
            os.remove(path)
    return total, sorted(glob.glob(f"state{comm.rank}.*"))


def takes_files_from_a_directory(comm):
    folder = Path(f"inbox{comm.rank}")
    folder.mkdir()
    for at in range(STEPS):
        (folder / f"{at}").write_text(f"{at}")
    found = []
    for _ in comm.steps(STEPS):
        path = min(folder.iterdir())
        found.append(path.read_text())
        path.unlink()
    return found


def loads_in_another_thread(comm):
    rng, loaded, pool = np.random.default_rng(comm.rank), [], ThreadPoolExecutor(1)

    def load():
        time.sleep(0.002)
        loaded.append(rng.random())
        return loaded[-1]

    batch, total = pool.submit(load), 0
    for _ in comm.steps(STEPS):
        total += comm.allreduce(batch.result())
        batch = pool.submit(load)
    return total, batch.result(), len(loaded)


def has_closed_files(comm):
    first, last = tempfile.NamedTemporaryFile("w", delete=False, dir="."), None  # noqa: SIM115
    first.write("1")
    first.close()
    for _ in comm.steps(STEPS):
        last = open(f"{comm.rank}", "w")  # noqa: SIM115
        last.close()
    return Path(first.name).read_text(), last.closed, last.name


def looks_between_its_loops(comm):
    found = []
    for _ in range(3):
        found.append(os.path.exists(f"done{comm.rank}"))
        for _ in comm.steps(2):
            Path(f"done{comm.rank}").touch()
    return found


@pytest.mark.slow
@pytest.mark.parametrize(
    "program",
    [
        looks_for_its_restart_file, opens_its_restart_file, numbers_its_directories,
        goes_on_from_an_older_restart_file, removes_the_file_that_it_has_read, takes_files_from_a_directory,
        loads_in_another_thread, has_closed_files,
        names_its_directories_after_the_time, has_a_temporary_directory, draws_without_a_seed, looks_between_its_loops,
    ],
)  # fmt: skip
def test_the_program_goes_the_same_way_again(program, tmp_path, monkeypatch):
    found = []
    for rehearse in (0, 1):
        folder = tmp_path / f"{rehearse}"
        folder.mkdir()
        monkeypatch.chdir(folder)
        for rank in (0, 1):  # of an earlier run
            Path(f"stage{rank}").write_text("[1, 10]")
            Path(f"state{rank}.0").write_text("100")
        found.append(tg.run(program, tasks=2, progress="off", rehearse=rehearse))
    assert found[0] == found[1]


def does_nothing(comm):
    for _ in comm.steps(STEPS):
        pass


def test_after_the_job_python_has_its_own_functions_again():
    before = os.stat, os.listdir, tempfile._get_candidate_names, datetime.__dict__["now"], time.time
    tg.run(does_nothing, progress="off")
    assert (os.stat, os.listdir, tempfile._get_candidate_names, datetime.__dict__["now"], time.time) == before
