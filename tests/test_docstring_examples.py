"""The examples in the public docstrings print what they show. `test_pages.py` also runs those that doctest skips."""

import subprocess
import sys

PROGRAM = """
import doctest, sys
import taskgraph as tg

runner = doctest.DocTestRunner()
for name in sorted(set(tg.__all__) - {"__version__"}):
    for test in doctest.DocTestFinder().find(getattr(tg, name), name, globs={"__name__": "__main__"}):
        runner.run(test)
sys.exit(runner.failures or not runner.tries)
"""


def test_the_examples_print_what_they_show_and_are_protected(tmp_path):
    done = subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "NOT PROTECTED" not in done.stderr
