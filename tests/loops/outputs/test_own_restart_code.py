"""A script keeps its own checkpoints and logs when it gets `tg.steps`."""

from __future__ import annotations

import pytest

from tests.helpers.scripts import run, write
from tests.loops.outputs.test_file_laws import PRELOADED
from tests.loops.outputs.test_outputs import failed_in_step_5, lines, resumed

BY_C = """    import ctypes
    def save(step):
        libc = ctypes.CDLL(None)
        libc.write(fd := libc.creat(b"own", 0o600), b"%d" % step, 1), libc.close(fd)
    def load():
        return int(open("own").read())"""
BY_TORCH = """    import torch
    save, load = lambda step: torch.save(step, "own"), lambda: torch.load("own")"""


@pytest.mark.soak
@pytest.mark.parametrize(
    ("functions", "options"),
    [(BY_C, PRELOADED), pytest.param(BY_TORCH, {"ranks": None}, marks=pytest.mark.soak)],
    ids=["c", "torch"],
)
def test_a_file_that_compiled_code_of_the_job_has_written_is_no_changed_input(tmp_path, functions, options):
    if functions is BY_TORCH:
        pytest.importorskip("torch")
    source = f"""{functions}
    for step in tg.steps(load() + 1 if os.path.exists("own") else 0, 9):
        say(step), save(step)
        assert step not in (2, 5) or not once(step)
    """
    runs = [run(write(tmp_path, source), checkpoint="saved", **options) for _ in range(3)]
    assert [(one.status, one.stdout.split()[0]) for one in runs] == [(1, "0"), (1, "2"), (0, "5")], runs
    assert "has changed" not in runs[2].stderr


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("options", [{"ranks": None}, PRELOADED])
def test_a_log_that_a_step_has_opened_for_update_is_opened_again(tmp_path, options):
    body = """
        print(step, file=logs.setdefault("log", None if logs else open("log", "a+")))
        step == 7 and (logs["log"].seek(0), say(*logs["log"].read().split()))"""
    done = resumed(failed_in_step_5(tmp_path, body, "    logs = {}", **options), **options)
    assert (done.stdout, (tmp_path / "log").read_text()) == ("0 1 2 3 4 5 6 7\n", lines(*range(8)))
    assert "NOT PROTECTED" not in done.stderr
