"""Check that each branch of the compiled engine is taken, by the series or by the test that ``branches.toml`` names.

``make branches-test`` runs this after the series, in a build that records its branches (``build_variant.py``). The
named tests run here too, so an entry fails once its test stops taking the branch, or once the branch is gone.

::

    python -m tests.kills.branches                  check the list
    python -m tests.kills.branches tests/native     also say which of these tests take the branches that it lacks
"""

import json
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
LIST = Path(__file__).with_name("branches.toml")
MARKS, TAKEN = ROOT / "marks", ROOT / "taken.jsonl"
SERIES = "the series"


def all_branches():
    """Return the name of each branch by the position of its mark."""
    pairs = (line.split(" ", 1) for line in (ROOT / "branches.txt").read_text().splitlines())
    return {int(mark): name for mark, name in pairs}


def collect(taker):
    """Record the branches that have been taken since the last call."""
    with MARKS.open("r+b") as file, TAKEN.open("a") as log:
        marks = file.read()
        file.seek(0)
        file.write(bytes(len(marks)))
        print(json.dumps([taker, [name for mark, name in all_branches().items() if marks[mark]]]), file=log)


@pytest.hookimpl
def pytest_runtest_logfinish(nodeid):
    collect(nodeid.partition("[")[0])


def problems(branches, taken, listed):
    """Yield what is wrong with the list, given the branches that the series and each test have taken."""
    for where, names in (listed["tests"] | listed["untested"]).items():
        for name in names:
            if name not in branches:
                yield f"no such branch: {name}"
            elif where in listed["tests"] and name not in taken.get(where, set()) | taken[SERIES]:
                yield f"{where} does not take: {name}"
    known = taken[SERIES].union(*listed["tests"].values(), *listed["untested"].values())
    for name in branches:
        if name not in known:
            takers = [test for test, names in taken.items() if name in names]
            yield f"missed: {name}" + (f"\n    taken by {takers[0]}" if takers else "")


def main(further_tests):
    listed, branches, taken = tomllib.loads(LIST.read_text()), list(all_branches().values()), {}
    collect(SERIES)
    options = ["-q", "-m", "", "-p", "tests.kills.branches", "-p", "no:cacheprovider"]
    status = subprocess.call([sys.executable, "-m", "pytest", *options, *listed["tests"], *further_tests], cwd=ROOT)
    for taker, names in map(json.loads, TAKEN.read_text().splitlines()):
        taken.setdefault(taker, set()).update(names)
    found = list(problems(branches, taken, listed))
    print(*found, sep="\n")
    untested = set().union(*listed["untested"].values()) - taken[SERIES]
    print(
        f"Of {len(branches)} branches, the series takes {len(taken[SERIES])}. {len(untested)} are listed as untested."
    )
    if found:
        print(f"Widen the generator, delete the branch, or update {LIST.relative_to(ROOT)}.")
    return status or bool(found)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
