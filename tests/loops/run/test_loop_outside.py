"""Each task has its own values of what lies outside of its function, as each process of an MPI program has them."""

from __future__ import annotations

import builtins
import decimal
import functools
import gc
import hashlib
import importlib
import json
import os
import sqlite3
import sys
import time
import zlib
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from contourpy import contour_generator

import taskgraph as tg
from taskgraph.core.system.origin import is_of_program
from taskgraph.loops.run import scheduler


def works_in_its_own_directory(comm):
    home, seen = os.getcwd(), []
    for _ in comm.steps(4):
        seen.append(os.getcwd() == home)
        os.makedirs(f"work{comm.rank}", exist_ok=True)
        os.chdir(f"work{comm.rank}")
        comm.barrier()
        seen.append(os.path.basename(os.getcwd()))
        os.chdir(home)
    return comm.gather(seen)


def test_a_task_may_go_to_another_directory_and_back_in_each_step(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    found = tg.run(works_in_its_own_directory, tasks=3, progress="off")
    assert found == [[True, f"work{rank}"] * 4 for rank in range(3)]


COUNT = "calls = 0\ndef count():\n    global calls\n    calls += 1\n    return calls\n"
KICKS = f"lock, log = __import__('threading').Lock(), open(__file__)\n{COUNT}"


def make_module(folder, name, text=COUNT):
    """Write a module, and import it."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / f"{name}.py").write_text(text)
    importlib.invalidate_caches()
    return importlib.import_module(name)


counter = None


@pytest.mark.parametrize("origin", ["here", "elsewhere"])
def test_a_package_that_pip_has_installed_from_a_local_directory_belongs_to_the_program(tmp_path, monkeypatch, origin):
    name = f"counter_from_{origin}"
    site, record = tmp_path / "site-packages", tmp_path / "site-packages" / f"{name}-1.dist-info"
    record.mkdir(parents=True)
    (record / "RECORD").write_text(f"{name}.py,,\n{name}-1.dist-info/RECORD,,\n")
    (tmp_path / "here").mkdir()
    (record / "direct_url.json").write_text(json.dumps({"url": (tmp_path / origin).as_uri(), "dir_info": {}}))
    monkeypatch.syspath_prepend(site)
    monkeypatch.setitem(globals(), "counter", make_module(site, name))

    def counts(comm):
        for _ in comm.steps(5):
            counter.count()
            comm.barrier()
        return counter.calls

    assert tg.run(counts, tasks=3, progress="off") == 5
    assert is_of_program(name) == (origin == "here")


def test_the_package_of_the_function_belongs_to_the_program_also_if_it_was_installed(tmp_path, monkeypatch):
    package = tmp_path / "site-packages" / "installed_solver"
    package.mkdir(parents=True)
    (package / "counting.py").write_text(COUNT)
    (package / "__init__.py").write_text(
        "from installed_solver.counting import count\n"
        "def main(comm):\n"
        "    for step in comm.steps(5):\n"
        "        calls = count()\n"
        "    return comm.gather(calls)\n"
    )
    monkeypatch.syspath_prepend(package.parent)
    main = importlib.import_module("installed_solver").main
    assert tg.run(main, tasks=3, progress="off", rehearse=1) == [5] * 3


class Walker:
    model = None

    def __init__(self, model=None):
        self.model = model or self.model


MODELS = {}


def held_by_an_object(comm):
    walker = Walker(importlib.import_module("kicks"))
    for _ in comm.steps(5):
        calls = walker.model.count()
    return calls


def held_in_a_table(comm):
    for _ in comm.steps(5):
        calls = MODELS["kicks"].count()
    return calls


def held_by_a_class(comm):
    walker = Walker()
    for _ in comm.steps(5):
        calls = walker.model.count()
    return calls


def found_by_its_name(comm):
    for _ in comm.steps(5):
        calls = sys.modules["kicks"].count()
    return calls


def assigned(comm):
    walker = Walker(importlib.import_module("kicks"))
    for _ in comm.steps(5):
        walker.model.calls += 1
    return walker.model.calls


@pytest.fixture
def kicks(tmp_path, monkeypatch):
    """Add a module of the program with a state of its own, and with a file that no function uses."""
    monkeypatch.syspath_prepend(tmp_path)
    module = make_module(tmp_path, "kicks", KICKS)
    monkeypatch.setitem(MODELS, "kicks", module)
    monkeypatch.setattr(Walker, "model", module)
    yield module
    module.log.close()
    del sys.modules["kicks"]


@pytest.mark.slow
@pytest.mark.parametrize("program", [held_by_an_object, held_in_a_table, held_by_a_class, found_by_its_name, assigned])
def test_a_program_may_hold_a_module_as_a_value(kicks, program):
    assert tg.run(lambda comm: comm.gather(program(comm)), tasks=3, progress="off", rehearse=1) == [5] * 3


def closed_over():
    history = []

    def main(comm):
        for step in comm.steps(5):
            history.append(step)
        return comm.gather(history)

    return main


def test_the_variables_around_the_function_belong_to_each_task():
    assert tg.run(closed_over(), tasks=3, progress="off", rehearse=1) == [[*range(5)]] * 3


count = 0


def adds_to_a_global(comm):
    global count
    for step in comm.steps(7):
        count += step + comm.rank


def test_the_program_finds_the_values_of_its_first_task_after_the_job():
    tg.run(adds_to_a_global, tasks=3, progress="off")
    assert count == sum(range(7))


def prints_on_one_task(comm):
    """Set the precision and the printing of this task, as in many programs."""
    decimal.getcontext().prec = 4 + comm.rank
    own = builtins.print
    builtins.print = own if comm.rank == 0 else lambda *arguments: None
    for step in comm.steps(3):
        comm.barrier()
        print(step)
    return comm.gather(str(decimal.Decimal(1) / 3))


def test_settings_of_python_belong_to_the_task_that_has_made_them(capsys):
    assert tg.run(prints_on_one_task, tasks=3, progress="off") == ["0.3333", "0.33333", "0.333333"]
    assert capsys.readouterr().out == "0\n1\n2\n"


CONTOURS = contour_generator(z=np.eye(4))


def draws_contours(comm):
    for _ in comm.steps(5):
        CONTOURS.lines(0.5)


def test_a_program_is_warned_of_objects_whose_changes_nobody_would_notice(caplog):
    tg.run(draws_contours, tasks=2, progress="off", strict=False)
    (line,) = [record.message for record in caplog.records]
    assert line.startswith("NOT PROTECTED: global CONTOURS (SerialContourGenerator) cannot be copied.")


@functools.cache
def contours():
    return contour_generator(z=np.eye(4))


def test_and_of_such_objects_that_a_cached_function_returns(caplog):
    def program(comm):
        for _ in comm.steps(5):
            contours().lines(0.5)
            time.sleep(0.02)

    tg.run(program, tasks=2, progress="off", strict=False)
    assert caplog.text.count("global contours(...) (SerialContourGenerator) cannot be copied.") == 1


DIGEST, MEMORY, PACKER = hashlib.sha256(), sqlite3.connect(":memory:", check_same_thread=False), zlib.compressobj()


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("DIGEST", lambda: DIGEST.update(b"x")),
        ("MEMORY", lambda: MEMORY.execute("CREATE TABLE IF NOT EXISTS t(x)").execute("INSERT INTO t VALUES (1)")),
        ("PACKER", lambda: PACKER.compress(b"x")),
    ],
)
def test_what_cannot_be_copied_must_stay_as_it_is(monkeypatch, name, change):
    def changes(comm):
        for _ in comm.steps(5):
            change()

    monkeypatch.setattr(scheduler, "SHORTEST_S", 0.0)
    with pytest.raises(tg.UsageError, match=f"global {name} is changed by the loop"):
        tg.run(changes, progress="off")


pool = None


def starts_threads_once(comm):
    global pool
    for step in comm.steps(5):
        if pool is None:
            pool = ThreadPoolExecutor(1)
        found = pool.submit(abs, -step).result()
    return found


def test_an_executor_that_a_step_makes_is_made_again():
    assert tg.run(starts_threads_once, tasks=1, progress="off", rehearse=1) == 4
    pool.shutdown()
    gc.collect()  # the other executors


plugins = {"first": 1}


def registers_a_plugin(comm, beginning):
    seen = []
    for step in comm.steps(6):
        if step >= beginning + comm.rank:
            import late_plugin  # noqa: F401
        seen.append(plugins.get("late", 0))
        plugins[step] = step
        comm.barrier()
    return comm.gather((seen, len(plugins)))


@pytest.mark.parametrize("rehearse", [0, 1])
def test_what_a_module_does_when_it_is_imported_happens_for_each_task_that_imports_it(tmp_path, monkeypatch, rehearse):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "late_plugin", raising=False)
    (tmp_path / "late_plugin.py").write_text(f"import {__name__} as main\nmain.plugins['late'] = 1\n")
    found = tg.run(registers_a_plugin, args=(2,), tasks=3, progress="off", rehearse=rehearse)
    assert found == [([0] * (2 + rank) + [1] * (4 - rank), 8) for rank in range(3)]
    plugins.clear()
    plugins["first"] = 1
