import csv
import locale
import sys
import warnings

import taskgraph as tg

TASKS = 2
LIKE_A_PLAIN_LOOP = True


def options(step):
    if step == 1:
        sys.setrecursionlimit(sys.getrecursionlimit() + 1)
        csv.field_size_limit(csv.field_size_limit() + 1)
        locale.setlocale(locale.LC_NUMERIC, "C.UTF-8")
        warnings.filterwarnings("error", "of the program")
    is_filtered = any(one[1] and one[1].pattern == "of the program" for one in warnings.filters)
    return sys.getrecursionlimit(), csv.field_size_limit(), locale.setlocale(locale.LC_NUMERIC), is_filtered


def main(comm):
    found = []
    for step in comm.steps(8):
        found.append(options(step))
        comm.barrier()
    return comm.gather(found)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
