import builtins

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    settings, later, total = {}, [], 0.0
    exec("rate = 0.5", settings)
    codes = [compile("total * rate + 1", "<formula>", "eval")]
    for _ in comm.steps(STEPS):
        later.append({})
        exec("one = 1", later[-1])
        total = eval(codes[0], settings, {"total": total}) * comm.allreduce(later[0]["one"])
    return total, later[0]["__builtins__"] is vars(builtins)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
