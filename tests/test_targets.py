"""The targets of the Makefile are listed, they run each test and miss no failure, and the checkout stays clean."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest
import yaml

from tests.helpers.pages import ROOT

SERIES = """
import pytest

@pytest.mark.parametrize("case", range(10))
def test_series(case): pass
"""
BY_FILE = "-p", "tests.helpers.by_file", "--jobs", "1"


def make(*arguments):
    command, env = ["make", "--silent", *arguments], os.environ | {"MAKEFLAGS": ""}
    return subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, check=True, timeout=60).stdout


def run_pytest(directory, source, *arguments):
    (directory / "test_it.py").write_text(source)
    env = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-q", *arguments]
    return subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, timeout=120)


def test_make_help_lists_each_target_and_the_guide_gives_its_time():
    targets = set(re.findall(r"^([a-z][-a-z\d]*):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    targets |= set(make("--eval=sites: ; @echo $(SITE_TESTS)", "sites").split())
    assert set(re.findall(r"^(?:make|   ) ([a-z][-a-z\d]*)", make("help"), re.MULTILINE)) == targets
    times = (ROOT / "CONTRIBUTING.md").read_text().partition("\n### Durations\n")[2].partition("\n#")[0]
    assert targets <= set(re.findall(r"`(?:make )?([-a-z\d]+)", times))


def test_each_selected_test_is_in_exactly_one_part(tmp_path):
    options = "-p", "tests.helpers.parts", "--collect-only", "-m", "in_part"
    outputs = [run_pytest(tmp_path, SERIES, *options, f"--part={number}/3").stdout for number in (1, 2, 3)]
    parts = [re.findall(r"::(\S+)", output) for output in outputs]
    assert sorted(test for part in parts for test in part) == [f"test_series[{case}]" for case in range(10)]
    assert sorted(map(len, parts)) == [3, 3, 4]


@pytest.mark.parametrize("part", ["0/3", "4/3", "3"])
def test_a_part_that_does_not_exist_is_refused(tmp_path, part):
    assert "is not a part" in run_pytest(tmp_path, SERIES, "-p", "tests.helpers.parts", f"--part={part}").stderr


def test_the_weekly_workflow_runs_each_part_of_the_soak():
    soak = yaml.safe_load((ROOT / ".github/workflows/weekly.yml").read_text())["jobs"]["soak"]
    parts = int(re.search(r"^PARTS := (\d+)", (ROOT / "Makefile").read_text(), re.MULTILINE)[1])
    assert soak["strategy"]["matrix"]["part"] == list(range(1, parts + 1))
    assert soak["steps"][-1]["run"] == "make soak-test PART=${{ matrix.part }}"


@pytest.mark.parametrize(("code", "status"), [("pass", 0), ("os.makedirs('.journal/of-job')", 1)])
def test_a_run_fails_if_it_leaves_something_in_the_checkout(tmp_path, code, status):
    source = f"import os\ndef test_it(): {code}"
    done = run_pytest(tmp_path, source, "-p", "tests.helpers.checkout", *BY_FILE)
    assert (done.returncode, "left in the checkout: .journal " in done.stdout) == (status, bool(status)), done


@pytest.mark.parametrize(
    ("source", "status", "said"),
    [
        ("def test_it(): pass", 0, "2 passed"),
        ("def test_it(): print('what it has printed'); assert 1 == 2", 1, "what it has printed"),
        ("import absent", 1, "No module named 'absent'"),
        ("import os\ndef test_it(): os._exit(0)", 1, "test_it.py has ended with status 0 before"),
        ("import os\ndef test_it(): os.kill(os.getpid(), 9)", 1, "test_it.py has ended with status -9 before"),
    ],
)
def test_whatever_goes_wrong_in_the_fork_of_a_file_fails_the_run(tmp_path, source, status, said):
    (tmp_path / "test_other.py").write_text("def test_other(): pass")
    done = run_pytest(tmp_path, source, *BY_FILE)
    assert (done.returncode, said in done.stdout, " passed" in done.stdout) == (status, True, True), done


def test_the_slowest_file_begins_and_leaves_nothing_to_the_next(tmp_path):
    (tmp_path / "tests").mkdir()
    table = tmp_path / "tests/durations.json"
    table.write_text('{"": {"test_it.py": 5, "test_slow.py": 60}}')
    (tmp_path / "test_slow.py").write_text("import sys\ndef test_it(): sys.left = open('began', 'w').close()")
    source = "import os, sys\ndef test_it(): assert os.path.exists('began') and not hasattr(sys, 'left')"
    done = run_pytest(tmp_path, source, *BY_FILE, "--write-durations")
    assert done.returncode == 0 and re.search(r"slowest of 2 files.*\n +[\d.]+ s  test_", done.stdout), done
    assert "60" not in table.read_text()
