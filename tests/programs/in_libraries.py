"""Steps that change the state of libraries, or of compiled code.

The arguments are ``plain`` or a number of tasks, and the names of steps. The program prints what these have returned.
"""

import ctypes
import os
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "state/corpus/site-packages"))
sys.path.append(str(Path(__file__).parents[1] / "state/corpus/within_libraries"))

import stateful
from classes import classes  # noqa: F401
from containers import containers  # noqa: F401
from flag import flag  # noqa: F401
from late_import import late_import  # noqa: F401
from new_attributes import new_attributes  # noqa: F401
from of_thread import of_thread  # noqa: F401
from options import options  # noqa: F401
from returned_objects import returned_objects  # noqa: F401
from settings import settings  # noqa: F401
from through_helpers import through_helpers  # noqa: F401
from variables import variables  # noqa: F401

import taskgraph as tg


def generator(step):
    return stateful.ticket()


def generator_in_cache(step):
    return stateful.draw_from_cache()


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


def static_numbers():
    COMPILED.counted.restype = ctypes.POINTER(ctypes.c_int)
    return COMPILED.counted().contents, ctypes.c_int.in_dll(COMPILED, "steps")


if "REGISTERS" in os.environ:
    tg.register_global(
        "COMPILED.so",
        save=lambda: [one.value for one in static_numbers()],
        restore=lambda saved: [setattr(one, "value", n) for one, n in zip(static_numbers(), saved, strict=True)],
    )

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
