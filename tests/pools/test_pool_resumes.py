"""Which calls a resumed pool repeats, and what a pool says where it differs from the built-in `map`."""

from __future__ import annotations

import decimal
import importlib
import os
import random
import sys
from pathlib import Path
from textwrap import dedent
from typing import NamedTuple

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.pools import pickling, sources
from taskgraph.state.registry.adapter import libraries, load_adapters

HEAD = """
import asyncio, collections, contextlib, functools, os, random, tempfile, numpy as np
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
    load_adapters()
    for generators in libraries.generators.values():  # or an earlier test's seed of PyTorch would be the script's
        monkeypatch.setattr(type(generators), "is_seeded", lambda self: False)

    def run(source, **options):
        script = {"__name__": "__main__"}
        random.seed(0)  # as in a new process: a job marks the seeds that it has used
        np.random.seed(0)
        importlib.invalidate_caches()
        exec(HEAD + dedent(source), script)
        own_main = script["main"]

        def main(pool):
            raise Stopped(own_main(pool))

        caplog.clear()
        with pytest.raises((Stopped, OSError, tg.UsageError)) as ended:
            tg.pool(main, **{"checkpoint": str(tmp_path / "saved"), "max_lost_s": 0.1, "seed": 0} | options)
        sys.modules.pop("physics", None)
        pickling._last_function.clear()  # it may hold that module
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
        ("load = functools.cache(lambda: 1)\n" + over("ab", "lambda x: load()"), "initializer="),
        ("found = {}\n" + over("ab", "lambda x: found.setdefault(x)"), "global variable found"),
        ("n = 0\ndef count(x):\n    global n\n    n += 1\n" + over("ab", "count"), "global variable n,"),
    ],
)
def test_a_memo_that_is_lost_is_named_once_and_ends_no_job(run, source, words):
    done = run(source, checkpoint=None)
    assert done.said.count(words) == 1 and isinstance(done.result, list)


def then(source, function, read):
    """Return a program whose ``main`` catches the exceptions of two calls, reads something, and submits again."""
    return f"""{source}
def main(pool):
    local = [0, 0]
    for item in 0, 1:
        with contextlib.suppress(Exception):
            pool.submit({function}, item).exception()
    return [{read}, pool.submit(abs, 0).result()]
"""


SOLVER = "import types\nsolver = types.SimpleNamespace(grid=np.ones(2), u=np.zeros(2))"


@pytest.mark.parametrize(
    ("source", "words"),
    [
        (then("a = np.zeros(2)", "lambda i: a.put(i, 1)", "0"), "the global array a,"),
        (then("found = {}", "lambda i: found.setdefault(i)", "found"), "the variable found,"),
        (then("d = {'u': np.zeros(2)}", "lambda i: d['u'].put(i, 1)", "d"), "the variable d,"),
        (then("d = {'u': 0}", "lambda i: d.update(u=1)", "d['u']"), "the variable d,"),
        (then("d = {'u': []}", "lambda i: d['u'].append(i)", "d['u']"), "the variable d,"),
        (then("d = collections.defaultdict(list)", "lambda i: d[i].append(i)", "d"), "the variable d,"),
        (then(SOLVER, "lambda i: solver.u.fill(i)", "solver.u"), "the variable solver,"),
        (then("n = 0\ndef count(i):\n    global n\n    n += 1", "count", "n"), "the variable n,"),
        (then("", "lambda i: local.__setitem__(i, 1)", "local"), "the variable local,"),
        (then("import physics", "lambda i: physics.log.append(i)", "physics.log"), "the variable physics.log,"),
        (then("import physics", "lambda i: physics.rng.spawn(1)", "0"), "the generator physics.rng,"),
        (then("rng = np.random.default_rng(0)", "lambda i: rng.random()", "0"), "the same generator rng,"),
        (then("rng = random.Random(0)", "functools.partial(lambda r, i: r.random(), rng)", "0"), "generator (Random)"),
    ],
)
def test_a_lost_change_or_a_shared_generator_ends_the_job_and_also_its_next_run(run, source, words):
    write_module("physics.py", "import numpy as np\nlog, rng = [], np.random.default_rng(0)")
    for _ in range(2):
        assert words in run(source).result


@pytest.mark.parametrize(
    "source",
    [
        "main = lambda pool: list(pool.map(lambda r: r.random(), np.random.default_rng(0).spawn(3)))",
        "main = lambda pool: list(pool.map(lambda r: r.random(), [random.Random(0), random.Random(0)]))",
        "rng = np.random.default_rng(0)\n" + over("ab", "lambda x: rng is None"),
        "rng = np.random.default_rng(0)\n" + over("a", "lambda x: rng.random()"),
        "rng = random.Random()\n" + over("ab", "lambda x: (rng.seed(x), rng.random())"),
        "rng = random.Random()\nmain = lambda pool: [rng.seed(x) or pool.submit(rng.random).result() for x in 'ab']",
        "a = np.zeros(2)\nmain = lambda pool: list(pool.map(lambda own: own.fill(1), [a, a]))",
        then("a, t = np.ones(2), {'k': [1]}", "lambda i: a[i] + t['k'][0] + local[i]", "a, t, local"),
        then(SOLVER, "lambda i: solver.u.fill(i)", "solver.grid"),
        then("options = {'rate': 2, 'folder': 'a'}", "lambda i: options.update(rate=i)", "options['folder']"),
        "np.random.seed(1)\n" + over([1, 2], "lambda x: (np.random.seed(x), draw(x))"),
        "@functools.cache\ndef fib(n): return n < 2 or fib(n - 1) + fib(n - 2)\n" + over([5, 6], "fib"),
    ],
)
def test_a_harmless_program_gets_no_warning(run, source):
    done = run(source, seed=None, checkpoint=None)
    assert "call" not in done.said and isinstance(done.result, list)


def test_a_memo_that_main_fills_too_ends_no_job(run):
    source = then("memo = {}\nsquare = lambda i: memo.setdefault(i, i * i)", "square", "square(3), len(memo)")
    assert run(source, checkpoint=None).result == [9, 1, 0]


def test_a_lookup_in_a_defaultdict_ends_no_job(run):
    source = then("links = collections.defaultdict(list, {0: [1]})", "lambda i: len(links[i])", "links[0]")
    assert run(source, checkpoint=None).result[0] == [1]


def test_a_work_buffer_may_come_from_the_initializer():
    script = {"__name__": "__main__", "np": np}
    exec("buffer = np.zeros(2)\ndef own():\n    global buffer\n    buffer = np.zeros(2)", script)
    exec("work = lambda x: buffer.fill(x) or buffer.sum()", script)
    assert tg.pool(lambda pool: list(pool.map(script["work"], [1, 2])), initializer=script["own"]) == [2, 4]


def test_a_generator_of_a_module_gives_each_call_its_own_numbers_wherever_a_job_resumes(run):
    write_module("physics.py", "import random\nrng = random.Random(0)")
    source = "def roll(x):\n    import physics\n    return work(x), physics.rng.random()\n"
    whole = run(source + over("aaa", "roll"), checkpoint=None).result
    run(source + over("a", "roll"))
    assert run(source + over("aaa", "roll"))[:2] == (whole, "aa") and len(set(whole)) == 3


@pytest.fixture
def unseeded(monkeypatch):
    """Hide the seeds that the tests give to the global generators."""
    monkeypatch.setattr("taskgraph.state.objects.random_state.take_seeded", lambda with_python: [])
    monkeypatch.setattr("taskgraph.state.objects.random_state.digest_of_seeded", lambda with_python: "")


@pytest.mark.parametrize("where", ["{seed}\n{main}", "{main}\nrest = main\nmain = lambda pool: {seed} or rest(pool)"])
def test_the_seed_of_the_script_or_of_main_decides_what_calls_draw(run, where):
    def with_seed(seed, **options):
        return run(where.format(seed=f"np.random.seed({seed})", main=over("ab", "draw")), seed=None, **options)

    first, again, other = with_seed(1), with_seed(1), with_seed(2)
    assert again[:2] == (first.result, "") and with_seed(1, checkpoint=None).result == first.result
    assert other.computed == "ab" and not set(other.result) & set(first.result) and "in its seed" in other.said


def test_unseeded_replicas_differ_and_each_resumes_with_its_own_numbers(run, unseeded, monkeypatch):
    def replica(task, items):
        monkeypatch.setenv("SLURM_ARRAY_TASK_ID", task)
        return run(over(items, "draw"), seed=None)

    first, second, again = replica("1", "a"), replica("2", "a"), replica("1", "ab")
    assert first.result != second.result and (again.result[:1], again.computed) == (first.result, "b")


def test_a_copy_of_the_records_does_not_repeat_the_numbers_of_an_unseeded_job(run, unseeded):
    first, second = (run(over("a", "draw"), seed=None, inputs={"replica": one}) for one in "12")
    assert first.result != second.result


def test_another_setting_of_a_library_makes_the_records_outdated(run):
    run(over("a"))
    with decimal.localcontext(prec=5):
        again = run("import decimal\n" + over("ab", "lambda x: work(x) + str(decimal.Decimal(1) / 3)"))
    assert again.result[0] == "a0.33333" and "the script has changed the settings of decimal" in again.said


def test_so_does_what_a_setter_of_any_library_has_set(run, tmp_path, monkeypatch):
    write_module("site-packages/gauge.py", "unit = 'm'\ndef set_unit(new):\n    global unit\n    unit = new")
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    monkeypatch.setattr(sys.modules["__main__"], "__file__", "script.py", raising=False)

    def with_line(line):
        Path("script.py").write_text(source := f"import gauge\n{line}\n" + over("a", "lambda x: work(x) + gauge.unit"))
        return run(source)

    first, other, same = map(with_line, ["", "gauge.set_unit('km')", "gauge.set_unit('k' + 'm')"])
    del sys.modules["gauge"]
    assert (first.result, other.result, same.result, same.computed) == (["am"], ["akm"], ["akm"], "")
    assert "the script has changed the options of gauge" in other.said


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
