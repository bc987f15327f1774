"""Which calls a resumed pool repeats, and what a pool says where it differs from the built-in `map`."""

from __future__ import annotations

import importlib
import os
import sys
from pathlib import Path
from textwrap import dedent
from typing import NamedTuple

import pytest

import taskgraph as tg
from taskgraph.pools import sources

HEAD = """
import asyncio, contextlib, functools, os, random, tempfile, numpy as np
from pathlib import Path

def work(item):
    print(item)
    return item

def draw(item):
    return work(item), np.random.rand()

def flaky(item):
    work(item)
    if os.path.exists("broken"):
        raise OSError(item)
"""


class Stopped(Exception):
    pass


class Run(NamedTuple):
    result: object
    computed: str
    said: str


@pytest.fixture
def run(tmp_path, monkeypatch, capfd, caplog):
    """Run a script whose ``main`` fails at its end, so that the next run resumes."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    own_modules = sources.own_modules  # other tests leave modules behind whose files are gone
    monkeypatch.setattr(sources, "own_modules", lambda: {k: v for k, v in own_modules().items() if k == "physics"})

    def run(source, **options):
        script = {"__name__": "__main__"}
        importlib.invalidate_caches()
        exec(HEAD + dedent(source), script)
        own_main = script["main"]

        def main(pool):
            raise Stopped(own_main(pool))

        caplog.clear()
        with pytest.raises((Stopped, OSError, tg.UsageError)) as ended:
            tg.pool(main, **{"checkpoint": str(tmp_path / "saved"), "max_lost_s": 0.1, "seed": 0} | options)
        sys.modules.pop("physics", None)
        out, err = capfd.readouterr()
        return Run(ended.value.args[0], "".join(out.split()), err + caplog.text)

    return run


def over(items, function="work"):
    return f"main = lambda pool: list(pool.map({function}, {items!r}))"


def write_module(path, text):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)
    os.utime(path, (0, 0))


def test_a_grid_that_has_grown_keeps_its_results_without_a_warning(run):
    run(over("bdd"))
    again = run(over("abcddd"))
    assert again.computed == "acd" and "other arguments" not in again.said and "seed" not in again.said


def test_a_call_that_draws_needs_its_position(run):
    run(over("ac", "draw"))
    again = run(over("abc", "draw"))
    assert again.computed == "bc" and "1 recorded call came at another position" in again.said
    assert "same random numbers" not in again.said


def test_records_that_a_run_has_passed_are_gone_after_it(run):
    assert [run(over(items)).computed for items in ("abc", "x", "abc")] == ["abc", "x", "a"]


@pytest.mark.parametrize(
    ("function", "warns"), [("draw", True), ("lambda x: (np.random.seed(ord(x)), draw(x))", False)]
)
def test_a_skipped_item_passes_its_seed_on(run, function, warns):
    run(over("ab", function))
    assert ("default_rng(item)" in run(over("cd", function)).said) == warns


@pytest.mark.parametrize(
    ("source", "words"),
    [
        ("rng = np.random.default_rng(0)\n" + over("ab", "lambda x: rng.random()"), "copy of the generator rng"),
        ("main = lambda pool: list(pool.map(lambda r: r.random(), [random.Random(0)] * 2))", "the same Random"),
        ("import physics\n" + over("ab", "lambda x: physics.rng.random()"), "the generator physics.rng"),
        ("load = functools.cache(lambda: 1)\n" + over("ab", "lambda x: load()"), "initializer="),
        ("found = {}\n" + over("ab", "lambda x: found.setdefault(x)"), "global variable found"),
        ("n = 0\ndef count(x):\n    global n\n    n += 1\n" + over("ab", "count"), "global variable n,"),
        ("np.random.seed(1)\n" + over("ab", "draw"), "seeds np.random"),
        ("main = lambda pool: (random.seed(1), pool.submit(random.random))", "seeds random"),
    ],
)
def test_a_difference_from_the_builtin_map_is_named_once(run, source, words):
    write_module("physics.py", "import random\nrng = random.Random(0)")
    assert run(source, seed=None, checkpoint=None).said.count(words) == 1


@pytest.mark.parametrize(
    "source",
    [
        "main = lambda pool: list(pool.map(lambda r: r.random(), np.random.default_rng(0).spawn(3)))",
        "main = lambda pool: list(pool.map(lambda r: r.random(), [random.Random(0), random.Random(0)]))",
        "rng = np.random.default_rng(0)\n" + over("ab", "lambda x: rng is None"),
        "np.random.seed(1)\n" + over("ab"),
        "np.random.seed(1)\n" + over([1, 2], "lambda x: (np.random.seed(x), draw(x))"),
        "@functools.cache\ndef fib(n): return n < 2 or fib(n - 1) + fib(n - 2)\n" + over([5, 6], "fib"),
    ],
)
def test_a_harmless_program_gets_no_warning(run, source):
    assert "call" not in run(source, seed=None, checkpoint=None).said


def test_the_tasks_of_a_job_array_are_told_to_differ(run, monkeypatch):
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "7")
    monkeypatch.setattr("taskgraph.state.random_state.seeded_by_script", set)
    assert "job array" in run(over("a", "draw"), seed=None, checkpoint=None).said
    assert "job array" not in run(over("a", "draw"), seed=7, checkpoint=None).said


SURROUNDED = """
TABLE = {"rate": 1}
def solve(item):
    return work(item), TABLE, 2
def main(pool):
    os.environ["POOL_CASE"] = "x"
    os.makedirs("coarse", exist_ok=True)
    with contextlib.chdir("coarse"):
        pool.submit(solve, "a")
    del os.environ["POOL_CASE"]
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("1", "0", "in the global variable TABLE\n"),
        ("2", "0", "in the code of solve\n"),
        ('"x"', '"y"', "in the environment variable POOL_CASE\n"),
        ("coarse", "fine", "in the working directory\n"),
        ('"a"', '"b"', "calls of solve had other arguments"),
    ],
)
def test_a_miss_says_what_differs(run, old, new, words):
    run(SURROUNDED)
    again = run(SURROUNDED.replace(old, new))
    assert again.computed and words in again.said


def test_a_comment_keeps_the_records_and_an_edit_does_so_on_request(run):
    def after(text, items="ab", **options):
        write_module("physics.py", text)
        return run("def solve(x):\n    import physics\n    return work(x)\n" + over(items, "solve"), **options)

    after("K = 1")
    assert not after("# a comment\nK = (1)").computed
    edited = after("K = 2", "a")
    assert edited.computed == "a" and "physics was edited" in edited.said and "resume='keep'" in edited.said
    assert not after("K = 2", resume="keep").computed


def test_two_versions_of_a_module_are_noticed_and_never_match_again():
    known = {}
    assert [sources.merge(known, "physics", digest) for digest in ("a 1", "a 1 2", "b 1")] == [True, True, False]
    assert known == {"physics": sources.UNKNOWN}


@pytest.mark.slow
@pytest.mark.parametrize("head", ["import physics\n", ""])
def test_an_upgraded_package_invalidates_the_records(run, tmp_path, monkeypatch, head):
    write_module("site-packages/physics/__init__.py", "")
    write_module("site-packages/fluids-1.0.dist-info/RECORD", "physics/__init__.py,,\n")
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    source = head + "def solve(x):\n    import physics\n    return work(x)\n" + over("a", "solve")
    assert [run(source).computed for _ in range(2)] == ["a", ""]
    os.rename("site-packages/fluids-1.0.dist-info", "site-packages/fluids-1.1.dist-info")
    again = run(source)
    assert again.computed == "a" and "physics has version 1.1 and had 1.0" in again.said


@pytest.mark.slow
@pytest.mark.parametrize(("use", "computed"), [("exists", ""), ("touch", "a"), ("as_posix", "a")])
def test_another_scratch_directory_matters_only_if_results_were_left_in_it(run, tmp_path, monkeypatch, use, computed):
    for job in "first", "second":
        os.mkdir(job)
        monkeypatch.setenv("SLURM_TMPDIR", str(tmp_path / job))
        last = run(over("a", f"lambda x: Path(os.environ['SLURM_TMPDIR'], work(x)).{use}()"))
    assert last.computed == computed and ("$SLURM_TMPDIR" in last.said) == bool(computed)


FAILS = """
def main(pool):
    pool.submit(flaky, "u")
    handled = pool.submit(flaky, "h").exception()
    try:
        pool.submit(flaky, "f").result()
    finally:
        pool.submit(work, "w")
    return repr(handled)
"""


def test_only_a_failure_that_main_has_handled_is_replayed(run):
    Path("broken").touch()
    assert run(FAILS).computed == "uhfw"
    Path("broken").unlink()
    again = run(FAILS)
    assert again[:2] == ("OSError('h')", "uf") and "replayed 1 failure " in again.said
    assert run(FAILS, retry_failed=True)[:2] == ("None", "h")


FILLS = """
def fill(item):
    with open("table", "a") as file:
        file.write(item)
def main(pool):
    open("table", MODE).close()
    return list(pool.map(fill, "ab"))
"""


def test_a_file_that_main_empties_again_is_named_and_rescued(run):
    assert not any("NOT PROTECTED" in run(FILLS.replace("MODE", mode)).said for mode in ("'w'", "'a'"))
    assert "table is missing what recorded calls had written" in run(FILLS.replace("MODE", "'w'"), strict=True).result
    assert [path.read_text() for path in Path().glob("table.old-*")] == ["ab"]


def test_a_call_that_has_written_to_a_mapped_argument_runs_again(run):
    source = """
    def main(pool):
        table = np.memmap("table", int, "w+", shape=2)
        pool.submit(lambda: table.fill(work(7))).result()
        return pool.submit(lambda: work(int(table.sum()))).result()
    """
    assert [run(source)[:2] for _ in range(2)] == [(14, "714"), (14, "7")]
