import torch

import taskgraph as tg

TASKS = 2
STEPS = 9


def main(comm):
    model, lines = torch.nn.Linear(3, 1), 0
    for _ in comm.steps(STEPS):
        model.eval()  # not the function of Python, which could read the variables of its caller
        with open("/dev/null", "a") as log:
            lines += log.write("1")
    return lines


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
