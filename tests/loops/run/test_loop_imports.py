"""A function may put `comm` into a module, and then import others that take it from there."""

from __future__ import annotations

import subprocess
import sys
import textwrap

import pytest

import taskgraph as tg

MODULES = {
    "__init__": "",
    "parallel": "comm = None\nrank = 0\nstage = -1\n",
    "sums": "from .parallel import comm as world, rank\ndef total(x): return world.allreduce(x * (rank + 1))\n",
    "solver": "from .parallel import *\nfrom .sums import total, world\nSIZE = comm.size\n",
    "late": "from .parallel import stage\n",
}

MAIN = """
    import os, signal, sys, time
    sys.path.insert(0, os.getcwd())
    import taskgraph as tg
    from app import parallel

    def main(comm):
        parallel.comm, parallel.rank = comm, comm.rank
        from app import solver
        found = solver.total(1)
        for step in comm.steps(30):
            time.sleep(0.002)
            parallel.stage = step
            if step >= 3 + comm.rank:
                from app import late
            found += solver.total(step)
            if step == 15 and comm.rank == 0 and os.path.exists("stop"):
                os.remove("stop")
                os.kill(os.getpid(), signal.SIGUSR1)
        return solver.comm.gather((found, solver.rank, solver.world.rank, solver.SIZE, late.stage))

    if found := tg.run(main, tasks=3, name="imports"):
        print(found)
"""
EXPECTED = f"{[(6 * (1 + sum(range(30))), rank, rank, 3, 3 + rank) for rank in range(3)]}\n"


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "app").mkdir()
    for name, text in MODULES.items():
        (tmp_path / "app" / f"{name}.py").write_text(text)
    return tmp_path


@pytest.mark.soak
def test_each_task_has_its_own_comm_there_also_after_a_kill(mpirun, folder):
    done = mpirun.run(MAIN, ranks=3, ulfm=True, cwd=folder, env={"TASKGRAPH_FAULTS": "kill rank=1 step=20"})
    assert done.stdout == EXPECTED, done
    assert "1 failure survived" in done.stderr


@pytest.mark.soak
def test_and_in_a_new_process_that_resumes_from_a_checkpoint(folder, monkeypatch):
    monkeypatch.setenv("TASKGRAPH_CHECKPOINT", str(folder / "kept"))
    (folder / "stop").touch()
    (folder / "main.py").write_text(textwrap.dedent(MAIN))
    for status, printed in (75, ""), (0, EXPECTED):
        done = subprocess.run([sys.executable, "main.py"], cwd=folder, capture_output=True, text=True, timeout=60)
        assert (done.returncode, done.stdout) == (status, printed), done.stderr


world = number = None


def imports_a_module(comm):
    global world, number
    world, number = comm, comm.rank
    import bound_at_import  # noqa: F401


@pytest.fixture
def run_with(tmp_path, monkeypatch):
    def run(text):
        (tmp_path / "bound_at_import.py").write_text(f"from {__name__} import world, number\n{text}\n")
        monkeypatch.syspath_prepend(tmp_path)
        tg.run(imports_a_module, tasks=2, progress="off")

    yield run
    sys.modules.pop("bound_at_import", None)
    globals().update(world=None, number=None)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("IS_FIRST = world.rank == 0", r"comm\.rank is used in line 2 of bound_at_import during an import"),
        (
            "def total(x, comm=world): pass",
            r"bound_at_import\.total\.__defaults__\[0\] was assigned the comm of one task",
        ),
        ("TOOLS = {'comm': world}", r"bound_at_import\.TOOLS\['comm'\] was assigned the comm of one task"),
    ],
)
def test_a_module_that_depends_on_the_comm_of_one_task_is_refused_at_its_import(run_with, text, error):
    with pytest.raises(tg.UsageError, match=error):
        run_with(text)


def test_a_module_that_computes_with_the_value_of_one_task_gets_a_warning(run_with, caplog):
    run_with("IS_FIRST = number == 0")
    assert "bound_at_import reads number while it is imported" in caplog.text


PLUGINS = {
    "table": "names = []\n",
    "base": "import table\ntable.names.append('base')\n",
    "derived": "import base, table\ntable.names.append('derived')\n",
    "main": """
        import importlib, time
        import table
        import taskgraph as tg

        def main(comm):
            seen = []
            for step in comm.steps(12):
                time.sleep(0.02)
                for name, first in [{"base": 1}, {"derived": 3}, {"derived": 9}][comm.rank].items():
                    if step >= first:
                        importlib.import_module(name)
                seen.append(sorted(table.names))
                comm.barrier()
            return comm.gather(seen)

        if found := tg.run(main, tasks=3):
            print(found)
    """,
}


@pytest.mark.parametrize(
    ("ranks", "env"), [(1, {}), (1, {"TASKGRAPH_REHEARSE": "1"}), (2, {"TASKGRAPH_FAULTS": "kill rank=1 step=6"})]
)
def test_a_task_has_the_effects_of_what_its_steps_import_exactly_once(mpirun, tmp_path, ranks, env):
    for name, text in PLUGINS.items():
        (tmp_path / f"{name}.py").write_text(textwrap.dedent(text))
    done = mpirun.run(tmp_path / "main.py", ranks=ranks, ulfm=ranks > 1, cwd=tmp_path, env=env)
    imports = (1, ["base"]), (3, ["base", "derived"]), (9, ["base", "derived"])
    assert done.stdout == f"{[[[]] * first + [names] * (12 - first) for first, names in imports]}\n", done
