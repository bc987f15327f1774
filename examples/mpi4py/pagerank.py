"""PageRank on an uneven graph, until it converges: each rank has the links into some pages."""

import zlib

import numpy as np
from mpi4py import MPI
from scipy import sparse
from scipy.sparse.linalg import spsolve

PAGES, LINKS, DAMPING, TOLERANCE = 2000, 40_000, 0.85, 1e-12
rng = np.random.default_rng(0)
sources = np.concatenate([np.arange(PAGES), rng.integers(PAGES, size=LINKS - PAGES)])  # each page has a link
targets = (PAGES * rng.random(LINKS) ** 3).astype(int)  # the first pages get most of them
shares = DAMPING / np.bincount(sources)[sources]
FLOW = sparse.csr_array((shares, (targets, sources)), shape=(PAGES, PAGES))
JUMP = np.full(PAGES, (1 - DAMPING) / PAGES)

comm = MPI.COMM_WORLD
pages = np.array_split(np.arange(PAGES), comm.size)[comm.rank]
flow, jump = FLOW[pages], JUMP[pages]
ranks, change = np.full(PAGES, 1 / PAGES), np.inf
while change >= TOLERANCE:
    before, ranks = ranks, np.concatenate(comm.allgather(flow @ ranks + jump))
    change = np.abs(ranks - before).sum()

if comm.rank == 0:
    np.testing.assert_allclose(ranks, spsolve(sparse.identity(PAGES, format="csr") - FLOW, JUMP), atol=1e-10)
    print(f"pagerank: the first page has {ranks.max():.4%}, as by SciPy; checksum {zlib.crc32(ranks.data):08x}")
