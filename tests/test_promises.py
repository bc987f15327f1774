"""Each promise in `promises.toml` is on its page, and has tests that CI runs."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib

import pytest

from tests.helpers.pages import ROOT

PROMISES = tomllib.loads((ROOT / "tests/promises.toml").read_text(encoding="utf-8"))
TESTS = {f"tests/{test}" for page in PROMISES.values() for tests in page.values() for test in tests}


@pytest.mark.parametrize("page", PROMISES)
def test_each_promise_is_on_its_page(page):
    text = " ".join((ROOT / page).read_text(encoding="utf-8").split())
    assert not [words for words in PROMISES[page] if words not in text], "update tests/promises.toml"


def test_each_promise_has_tests_that_exist():
    assert all(tests for page in PROMISES.values() for tests in page.values())
    named = [test.split("::") for test in TESTS]
    assert not [name for file, name in named if f"\ndef {name}(" not in (ROOT / file).read_text(encoding="utf-8")]


@pytest.mark.torch
def test_ci_runs_a_case_of_each_of_these_tests():
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "not soak and not useradd", *sorted(TESTS)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done
    assert not TESTS - set(re.findall(r"^\S+?::\w+", done.stdout, re.MULTILINE))


def test_none_of_them_is_in_a_directory_that_ci_leaves_out(pytestconfig):
    assert not {test.split("/")[1] for test in TESTS} & set(pytestconfig.getini("norecursedirs"))
