"""All around a loop: earlier and nested loops, communicators, messages on their way, output, and the module's state."""

import decimal
import functools
import logging
import random
import time
import uuid
import warnings

import numpy as np
from mpi4py import MPI
from sample import HERE, bits, reached, report

import taskgraph as tg

RATE = 0.25
CALLS = 0
HISTORY = []
WEIGHTS = np.zeros(3)


class Registry:
    made = 0


@functools.cache
def powers(base):
    return [base**exponent for exponent in range(3)]


def count(step):
    global CALLS
    CALLS += 1
    Registry.made += step
    HISTORY.append(step)
    WEIGHTS[step % 3] += RATE


def append(line):
    with open(f"{HERE}/committed.txt", "a") as file:
        file.write(line)


class Notes:
    def __add(self, line):
        append(line)

    def adder(self):
        return self.__add


def warm_up(comm):
    total = 0
    for step in comm.steps(3, label="warm-up"):
        total += comm.allreduce(step + comm.rank)
    return total


def compute(comm, scale):
    if comm.rank == 3:  # a task that has returned
        comm.Split(MPI.UNDEFINED)
        comm.send("farewell", dest=0, tag=9)
        return None
    team = comm.Split(0, -comm.rank)
    began, token = time.time(), uuid.uuid4()
    first = team.bcast((began, token), root=team.size - 1)
    with open(f"{HERE}/settings.txt") as file:
        offset = int(file.read())
    long = team.allreduce(np.ones(200_000, np.int8))
    total = warm_up(team) + offset + int(long[0])
    grid = team.grid((3,), (True,))
    left, right = (team.rank - 1) % 3, (team.rank + 1) % 3
    state = team.state(field=np.full(4, float(team.rank)), best=0)
    log = comm.open(f"{HERE}/log{comm.rank}.txt")
    cubes = powers(3)
    logger = logging.getLogger("sample")
    np.seterr(over="raise")
    decimal.getcontext().prec = 6
    warnings.simplefilter("ignore", UserWarning)
    random.seed(comm.rank)
    np.random.seed(comm.rank)
    sent, arrived, buffer = np.zeros(2), np.zeros(2), np.zeros(2)
    persistent = later = pending = filling = probed = status = late_log = late_grid = None
    for epoch in comm.steps(3, label="epochs"):
        total += team.allreduce(epoch)
        for batch in comm.steps(4):
            step = 4 * epoch + batch
            reached(comm.rank, step)
            if step == 1:
                later, late_grid, status = team.Dup(), team.Create_cart([3], [True]), MPI.Status()
                late_log = comm.open(f"{HERE}/late{comm.rank}.txt", "wb")
                persistent = [team.Send_init(sent, right, 4), team.Recv_init(arrived, left, 4)]
                logger.setLevel(logging.ERROR)
            if step >= 2:
                total += pending.wait() + later.recv(source=left, tag=2, status=status)["step"] + probed.recv()
                filling.Wait()
                MPI.Request.Waitall(persistent)
                total += int(buffer.sum() + arrived.sum()) + status.tag + late_grid.Shift(0, 1)[0]
                late_log.write(bytes([65 + step]))
            if 1 <= step < 11:  # these stay open from one step to the next
                pending, filling = team.irecv(source=left, tag=1), team.Irecv(buffer, left, 3)
                team.send(step, right, 1)
                later.send({"step": step, "array": np.arange(3)}, right, 2)
                team.Send(np.full(2, float(step)), right, 3)
                sent[:] = step
                MPI.Prequest.Startall(persistent)
                team.send(7, right, 5)
                probed = team.mprobe(left, 5)
            count(step)
            total += cubes is powers(3)
            grid.halo(state.field)
            state.field[1:-1] += (state.field[:-2] + state.field[2:]) * scale
            state.best += random.randrange(9) + np.random.randint(9) + int(comm.rng.integers(9)) + powers(step % 2)[2]
            print(step, total, decimal.Decimal(total) / 7, file=log)
            if comm.rank == 0:
                comm.on_commit(append, f"function {step}\n")
                comm.on_commit(lambda step=step: append(f"lambda {step}\n"))
                comm.on_commit(Notes().adder(), f"method {step}\n")
    mine = [total, bits(state.field), state.best, CALLS, Registry.made, HISTORY, bits(WEIGHTS), logger.level]
    if comm.rank == 0:
        mine += [comm.recv(source=3, tag=9), first == (began, token), np.geterr()["over"]]
    return team.allgather(mine)


if __name__ == "__main__":
    with open(f"{HERE}/settings.txt", "w") as file:
        file.write("100")
    result = tg.run(compute, args=(0.5,), tasks=4, name="messages")
    if result is not None:
        report([result, *(open(f"{HERE}/{name}.txt").read() for name in ("log0", "log2", "late1", "committed"))])
