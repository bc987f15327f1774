"""PageRank on an uneven graph, until it converges: each task has the links into some pages."""

import sys
import zlib

import numpy as np
from scipy import sparse
from scipy.sparse.linalg import spsolve

import taskgraph as tg

PAGES, LINKS, DAMPING, TOLERANCE = 2000, 40_000, 0.85, 1e-12
rng = np.random.default_rng(0)
sources = np.concatenate([np.arange(PAGES), rng.integers(PAGES, size=LINKS - PAGES)])  # each page has a link
targets = (PAGES * rng.random(LINKS) ** 3).astype(int)  # the first pages get most of them
shares = DAMPING / np.bincount(sources)[sources]
FLOW = sparse.csr_array((shares, (targets, sources)), shape=(PAGES, PAGES))
JUMP = np.full(PAGES, (1 - DAMPING) / PAGES)
PARTS = np.array_split(np.arange(PAGES), 16)


class Part(tg.Task):
    def init(self, framework):
        pages = PARTS[framework.task_id]
        self.flow, self.jump = FLOW[pages], JUMP[pages]
        self.ranks = np.full(PAGES, 1 / PAGES)

    def set_epoch(self, ctx, epoch):
        ranks = ctx.allgather("ranks")
        ctx.compose(self.follow_links, outs=ranks)
        ctx.compose(self.update, ins=ranks)

    def follow_links(self, ins, outs):
        outs[0].put(self.flow @ self.ranks + self.jump)

    def update(self, ins, outs):
        ranks = np.concatenate(ins[0].get(copy=False))
        if np.abs(ranks - self.ranks).sum() < TOLERANCE:
            self.ctx.shutdown()
        self.ranks = ranks

    def exit(self):
        return self.ranks


job = tg.Job("pagerank", len(PARTS), weights=[FLOW[pages].nnz for pages in PARTS])
job.set_task_builder(lambda task_id: Part())
status = job.start()
if job.is_main:
    ranks = job.results[0]
    np.testing.assert_allclose(ranks, spsolve(sparse.identity(PAGES, format="csr") - FLOW, JUMP), atol=1e-10)
    print(f"pagerank: the first page has {ranks.max():.4%}, as by SciPy; checksum {zlib.crc32(ranks.data):08x}")
sys.exit(status)
