"""Each task has its own values of what it changes within libraries and compiled code, and they survive with it."""

from __future__ import annotations

import asyncio
import importlib
import mmap
import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.loops.run.process.libraries.compiled import pointed_at

PROGRAM = Path(__file__).parents[2] / "programs" / "in_libraries.py"
IN_C = ["static_variables", "late_static_variables", "generators_of_c"]
STEPS = [*IN_C, *sorted(path.stem for path in Path(__file__).parents[2].glob("state/corpus/within_libraries/*.py"))]

COUNTER = "int total_error; int count(void) { static int calls; return total_error += ++calls; }"
OTHERS = """
#include <stdlib.h>
int steps;
int get_steps(void) { return steps; }
int draw(void) { return rand() ^ lrand48(); }
int *counted(void) { static int *calls; return calls = calls ?: calloc(1, sizeof(int)); }
int allocate(void) { return ++*counted(); }
"""
FORTRAN = """
module fields
  integer :: field(3) = 0
end module
subroutine seed()
  call random_seed(put=[(7, i = 1, 64)])
end subroutine
integer function advance()
  use fields
  integer, save :: calls = 0
  common /totals/ total
  call random_number(x)
  calls = calls + 1
  total = total + x
  field(2) = field(2) + calls
  advance = field(2) + 1000 * total
end function
"""


@pytest.fixture(scope="module")
def env(tmp_path_factory):
    folder = tmp_path_factory.mktemp("compiled")
    for name, source in {"COMPILED": OTHERS + COUNTER, "LATE": COUNTER}.items():
        command = ["cc", "-shared", "-fPIC", "-x", "c", "-", "-o", folder / f"{name}.so"]
        subprocess.run(command, input=source, text=True, check=True, timeout=60)
    return {name: str(folder / f"{name}.so") for name in ("COMPILED", "LATE")}


def in_one_process(env, *arguments, status=0):
    command = [sys.executable, PROGRAM, *arguments]
    done = subprocess.run(command, env=os.environ | env, capture_output=True, text=True, timeout=120)
    assert done.returncode == status, done.stderr
    return done


@pytest.mark.soak
@pytest.mark.parametrize("step", IN_C)
def test_tasks_that_share_a_process_and_restart_before_each_step_find_what_a_plain_loop_finds(env, step):
    done = in_one_process(env | {"TASKGRAPH_REHEARSE": "1"}, "2", step)
    assert (done.stdout, done.stderr) == (2 * in_one_process(env, "plain", step).stdout, "")


@pytest.mark.soak
def test_a_task_takes_all_of_it_to_another_process(mpirun, env):
    faults = {"TASKGRAPH_FAULTS": "kill rank=1 step=6"}
    done = mpirun.run(PROGRAM, ranks=3, ulfm=True, args=[3, *STEPS], env=env | faults)
    assert "1 failure survived" in done.stderr and "goes back to step 0 with" not in done.stderr, done
    assert done.stdout == 3 * in_one_process(env, "plain", *STEPS).stdout, done


@pytest.mark.skipif(not shutil.which("gfortran"), reason="needs gfortran")
def test_the_variables_and_random_numbers_of_fortran_belong_to_the_task(mpirun, env, tmp_path):
    (tmp_path / "model.f90").write_text(FORTRAN)
    subprocess.run(
        ["gfortran", "-shared", "-fPIC", "model.f90", "-o", "model.so"], cwd=tmp_path, check=True, timeout=60
    )
    env = env | {"FORTRAN": str(tmp_path / "model.so")}
    faults = {"TASKGRAPH_FAULTS": "kill rank=1 step=6"}
    done = mpirun.run(PROGRAM, ranks=2, ulfm=True, args=[3, "fortran"], env=env | faults)
    assert "1 failure survived" in done.stderr, done
    assert done.stdout == 3 * in_one_process(env, "plain", "fortran").stdout, done


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(
    ("step", "warning"),
    [
        ("connection", "stateful._connection cannot be copied"),
        ("allocated", "in COMPILED.so cannot be copied"),
    ],
)
def test_what_tasks_have_to_share_is_named_once(env, step, warning):
    env = env | {"TASKGRAPH_REHEARSE": "1"} | ({"ALLOCATES": "1"} if step == "allocated" else {})
    (line,) = in_one_process(env, "2", step).stderr.splitlines()
    assert warning in line


@pytest.mark.soak
def test_memory_that_compiled_code_allocates_for_a_task_is_refused(env):
    done = in_one_process(env | {"TASKGRAPH_REHEARSE": "1"}, "2", "allocated", status=1)
    assert "in COMPILED.so is a static variable with a pointer" in done.stderr
    assert "tg.register_global('COMPILED.so'" in done.stderr


@pytest.mark.soak
def test_such_memory_is_kept_if_the_program_says_how(env):
    done = in_one_process(env | {"TASKGRAPH_REHEARSE": "1", "REGISTERS": "1"}, "2", "allocated")
    assert (done.stdout, done.stderr) == (2 * in_one_process(env, "plain", "allocated").stdout, "")


def test_pairs_of_integers_are_no_pointers():
    memory = mmap.mmap(-1, 1 << 33, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ)  # it has addresses that look alike
    address = np.frombuffer(memory, np.uint8).ctypes.data
    assert pointed_at(np.array([address]).view(np.uint8))
    for first in (0, 1):
        assert not pointed_at(np.arange(first, 100_000, dtype=np.int32).view(np.uint8))


@pytest.mark.filterwarnings("ignore:numpy.ndarray size changed")
@pytest.mark.parametrize("mode", ["w", "a"])
def test_a_file_of_netcdf_that_is_made_before_the_loop_keeps_what_the_steps_add(tmp_path, mode):
    from netCDF4 import Dataset

    def program(comm):
        with Dataset(tmp_path / "u.nc", mode) as file:
            file.createVariable("u", "i8", [file.createDimension("time")])
        for step in comm.steps(3):
            with Dataset(tmp_path / "u.nc", "a") as file:
                file["u"][step] = step

    tg.run(program, progress="off", rehearse=1)
    with Dataset(tmp_path / "u.nc") as file:
        assert file["u"][:].tolist() == [0, 1, 2]


def test_a_file_that_a_thread_of_asyncio_makes_before_the_loop_is_not_emptied(tmp_path):
    def program(comm):
        asyncio.run(asyncio.to_thread((tmp_path / "log").write_text, "header"))
        for step in comm.steps(3):
            with open(tmp_path / "log", "a") as log:
                log.write(f" {step}")

    tg.run(program, progress="off", rehearse=1)
    assert (tmp_path / "log").read_text() == "header 0 1 2"


@pytest.fixture
def stateful(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "state" / "corpus" / "site-packages")
    return importlib.import_module("stateful")


def test_what_only_the_constructor_of_an_object_could_restore_is_named(stateful):
    def program(comm):
        molecule = stateful.Molecule(1)
        for _ in comm.steps(3):
            molecule.atoms += 1

    with pytest.raises(tg.UsageError, match="molecule is different after the restart"):
        tg.run(program, progress="off", rehearse=1)
