"""A remedy names the very part that has no pickle, and each line to paste works."""

from __future__ import annotations

import re

import pytest

from tests.helpers.scripts import run, stopped_and_resumed, write

LIBRARY = """
import select, time

class Model:
    def __init__(self):
        self.total, self.helpers = 0, {"poll": select.poll()}
    def __reduce__(self):
        return rebuild, (dict(vars(self)),)

def rebuild(values):
    model = Model.__new__(Model)
    vars(model).update(values)
    return model

class Solver:
    def __init__(self):
        self.total, self.began, self.setup_seconds = 0, time.time(), time.time() % 1
"""
ENV = {"PYTHONPATH": "site-packages"}

PROGRAMS = {
    "two classes": (
        "one, other = select.poll(), [zlib.compressobj()]",
        "one.poll(0), other[0].compress(b'')",
        ["one", "other[0]"],
    ),
    "within a class of the program": (
        "class Own:\n    def __reduce__(self):\n        return dict, (vars(self),)\n"
        "own = Own()\nown.helper = select.poll()",
        "own.helper.poll(0)",
        ["own.helper"],
    ),
    "within a pickle of a library": (
        "model = solvers.Model()",
        "model.helpers['poll'].poll(0)",
        ["model.helpers['poll']"],
    ),
    "made by a step": ("plans = {}", "plans.setdefault(1, select.poll()).poll(0)", ["plans[1]"]),
    "made by a step, with its place": (
        "plans = []",
        "plans[:] = [(step, select.poll())]",
        ["plans[0][1]"],
    ),
}
FILLED_IN = {
    "save=lambda obj: ...": "save=lambda obj: None",
    "restore=lambda obj, state: ...": "restore=lambda obj, state: None",
    "make=lambda state: ...": "make=lambda state: select.poll()",
    "make=lambda: ...": "make=select.poll",
}


def script_in(folder, before, step, lines=()):
    (folder / "site-packages").mkdir(parents=True)
    (folder / "site-packages" / "solvers.py").write_text(LIBRARY)
    loop = f"total = 0\nfor step in tg.steps(8):\n    {step}\n    total += step\n    stop_at(4, step)\nsay(total)"
    return write(folder, "\n".join(["import select, zlib, solvers", *lines, before, loop]))


@pytest.mark.soak_except(2)
@pytest.mark.parametrize(("before", "step", "parts"), PROGRAMS.values(), ids=PROGRAMS)
def test_one_launch_names_all_parts_and_each_of_its_lines_mends_the_program(tmp_path, before, step, parts):
    said = run(script_in(tmp_path / "refused", before, step), ranks=None, env=ENV).stderr
    said = said.partition("NOT PROTECTED")[2] or said  # what a step has made is named in a warning first
    assert re.findall(r"(\S+) is an object of class \S+ that cannot be pickled.*write$", said, re.MULTILINE) == parts, (
        said
    )
    for blank, filled in FILLED_IN.items():
        said = said.replace(blank, filled)
    lines = re.findall(r"^ +(tg\.register.*)$", said, re.MULTILINE)
    assert len(lines) == 2 * len(parts)
    for name, chosen in ("saved", lines[::2]), ("scratch", lines[1::2]):
        _, second = stopped_and_resumed(script_in(tmp_path / name, before, step, chosen), env=ENV, strict=1)
        assert second.stdout == "28\n", second
        assert "goes on at step 5" in second.stderr


@pytest.mark.soak
def test_the_timers_of_a_library_are_not_warned_of_and_a_value_of_the_program_is(tmp_path):
    script = script_in(tmp_path, "solver, pid = solvers.Solver(), os.getpid()", "solver.total += bool(pid)")
    _, second = stopped_and_resumed(script, env=ENV)
    assert re.search(r"the saved values take precedence: pid is \d+, not \d+\. To use", second.stderr), second


@pytest.mark.soak
def test_a_job_that_has_saved_no_step_speaks_of_no_survived_failure_and_no_complete_checkpoint(tmp_path):
    source = """
        for step in tg.steps(3):
            die_once()
            assert "FAILS" not in os.environ
    """
    killed = run(write(tmp_path / "killed", source))
    assert killed.status == 0, killed
    assert "3 steps, all repeated after the last failure, since none had been saved" in killed.stderr
    failed = run(write(tmp_path / "failed", source), ranks=None, checkpoint="saved", env={"FAILS": ""})
    assert "no step was saved" in failed.stderr, failed
    assert not re.search("survived|is complete|so far is saved", killed.stderr + failed.stderr)
