"""A loop with short and long messages, for the tests of clusters: ``loop_ring.py MILLISECONDS``, the time of a step."""

import sys
import time
import zlib

import numpy as np

import taskgraph as tg


def ring(comm, seconds):
    own, edge = comm.rng.random(140_000), np.zeros(5000)
    for step in comm.steps(160):
        if comm.rank == 0:
            print(f"step {step}", flush=True)
        comm.Sendrecv(own[:5000], (comm.rank + 1) % comm.size, recvbuf=edge)
        own[:5000] = np.sin(edge + comm.allreduce(own[step]) + comm.rng.random())
        if step % 10 == 0:
            own = np.sin(own + comm.allreduce(own) + comm.bcast(own, root=step % comm.size))
        time.sleep(seconds)
    return comm.gather(zlib.crc32(own))


for task, checksum in enumerate(tg.run(ring, (int(sys.argv[1]) / 1000,), tasks=9, name="ring") or ()):
    print(f"result {task} {checksum:x}")
