"""Run examples one after the other, and print a digest of what `tg.run` returns in each."""

import runpy
import sys

import taskgraph as tg
from taskgraph.core.tasks.canonical import digest
from taskgraph.core.tasks.objects import apart

run = tg.run


def noted(function, **options):
    result = run(function, **options)
    if result is not None:
        print(f"{function.__name__}: {digest(result, other=apart)}", flush=True)
    return result


tg.run = noted
for script in sys.argv[1:]:
    runpy.run_path(script, run_name="__main__")
