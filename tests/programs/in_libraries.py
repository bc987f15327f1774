"""Steps that change the state of libraries, or of compiled code.

The arguments are ``plain`` or a number of tasks, and the names of steps. The program prints what these have returned.
"""

import builtins
import csv
import ctypes
import json
import locale
import os
import sys
import time
import warnings
from pathlib import Path

sys.path.append(str(Path(__file__).with_name("site-packages")))

import numpy as np
import stateful
from stateful import count_in_closure

import taskgraph as tg


def variables(step):
    return stateful.count(), stateful.count_elsewhere(), stateful.count_in_default(), count_in_closure()


def containers(step):
    stateful.register(f"plugin {step % 7}", step)
    return stateful.record(step), stateful.plugins(), stateful.draw()


def through_helpers(step):
    return stateful.make("particle")


def flag(step):
    stateful.initialize()
    return np.random.rand()


def generator(step):
    return stateful.ticket()


def generator_in_cache(step):
    return stateful.draw_from_cache()


def of_thread(step):
    return stateful.count_in_thread()


def classes(step):
    return stateful.Agent().number


def settings(step):
    if step == 1:
        stateful.settings.double()
        stateful.settings.nested["depth"][0] += 10
        stateful.level += 100
    return stateful.scaled(step)


def returned_objects(step):
    return stateful.default_clock().tick(), stateful.the_clock().tick(), stateful.square(step)


def new_attributes(step):
    np.calls = getattr(np, "calls", 0) + 1
    builtins.calls = getattr(builtins, "calls", 0) + 2
    json.JSONEncoder.item_separator += " " * (step == 1)
    return np.calls, builtins.calls, json.JSONEncoder().encode([1, 2])


def options(step):
    if step == 1:
        sys.setrecursionlimit(sys.getrecursionlimit() + 1)
        csv.field_size_limit(csv.field_size_limit() + 1)
        locale.setlocale(locale.LC_NUMERIC, "C.UTF-8")
        warnings.filterwarnings("error", "of the program")
    is_filtered = any(one[1] and one[1].pattern == "of the program" for one in warnings.filters)
    return sys.getrecursionlimit(), csv.field_size_limit(), locale.setlocale(locale.LC_NUMERIC), is_filtered


def late_import(step):
    if step:
        import stateful_plugin

        return stateful_plugin.count()
    return None


def connection(step):
    return int(stateful.connect())


COMPILED = ctypes.CDLL(os.environ["COMPILED"])


def static_variables(step):
    ctypes.c_int.in_dll(COMPILED, "total_error").value += 10
    return COMPILED.count()


def late_static_variables(step):
    return step and ctypes.CDLL(os.environ["LATE"]).count()


def generators_of_c(step):
    return COMPILED.draw()


if "ALLOCATES" in os.environ:
    COMPILED.allocate()

FORTRAN = ctypes.CDLL(os.environ["FORTRAN"]) if "FORTRAN" in os.environ else None
if FORTRAN:
    FORTRAN.seed_()


def fortran(step):
    return FORTRAN.advance_()


def allocated(step):
    return COMPILED.allocate()


def call(names, step):
    return [globals()[name](step) for name in names]


def program(comm, names):
    found, steps = [], ctypes.c_int.in_dll(COMPILED, "steps")
    for step in comm.steps(8):
        steps.value += 1
        found.append([COMPILED.get_steps(), *call(names, step)])
        time.sleep(0.01)
        comm.barrier()
    return comm.gather(found)


class Plain:
    steps, barrier, gather = range, list, staticmethod(lambda found: [found])


if __name__ == "__main__":
    tasks, *names = sys.argv[1:]
    results = program(Plain, names) if tasks == "plain" else tg.run(program, (names,), int(tasks), progress="off")
    for result in results or ():
        print(result)
