"""Each task has its own values of what it changes within libraries and compiled code, and they survive with it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).with_name("programs") / "in_libraries.py"
STEPS = [
    "variables", "containers", "of_thread", "classes", "settings", "returned_objects", "new_attributes", "options",
    "late_import", "static_variables", "late_static_variables", "generators_of_c",
]  # fmt: skip

COUNTER = "int count(void) { static int calls; return ++calls; }"
OTHERS = """
#include <stdlib.h>
int draw(void) { return rand() ^ lrand48(); }
int allocate(void) { static int *calls; return ++*(calls = calls ?: calloc(1, sizeof(int))); }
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


def in_one_process(env, *arguments):
    command = [sys.executable, PROGRAM, *arguments]
    done = subprocess.run(command, env=os.environ | env, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.parametrize("step", STEPS)
def test_tasks_that_share_a_process_and_restart_before_each_step_find_what_a_plain_loop_finds(env, step):
    done = in_one_process(env | {"TASKGRAPH_REHEARSE": "1"}, "2", step)
    assert (done.stdout, done.stderr) == (2 * in_one_process(env, "plain", step).stdout, "")


def test_a_task_takes_all_of_it_to_another_process(mpirun, env):
    faults = {"TASKGRAPH_FAULTS": "kill rank=1 step=6"}
    done = mpirun.run(PROGRAM, ranks=3, ulfm=True, args=[3, *STEPS], env=env | faults)
    assert "1 failure survived" in done.stderr and "step 0 is run again" not in done.stderr, done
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


@pytest.mark.parametrize(("step", "name"), [("connection", "stateful._connection"), ("allocated", "in COMPILED.so")])
def test_what_cannot_be_copied_is_named_once(env, step, name):
    (line,) = in_one_process(env, "2", step).stderr.splitlines()
    assert name in line and "cannot be copied" in line
