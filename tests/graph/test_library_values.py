"""Tensors and sparse matrices travel with their own bytes, and arrive as they were."""

from __future__ import annotations

import numpy as np
import pytest
import scipy.sparse

import taskgraph as tg
from taskgraph.graph.values import GraphCodec
from tests.helpers.jobs import get_into, put, run


def sent(value, ranks):
    got = tg.scratch([])

    def sender(ctx, epoch):
        ctx.compose(put(value), outs=ctx.outbound(1, "x"))

    def receiver(ctx, epoch):
        ctx.compose(get_into(got), ins=ctx.inbound(0, "x"))

    assert run(sender, receiver, ranks=ranks) == 0
    return got[0]


def test_tensors_of_each_kind_arrive_as_they_were_by_either_way():
    torch = pytest.importorskip("torch")
    large = torch.arange(24_000.0).reshape(2, 3, 40, 100)
    dense = [
        large, large.to(memory_format=torch.channels_last), large[0, 0].T, large.bfloat16(), large > 5, large[:0],
        large[1, 1, 1, 1], (large * 1j).conj(), torch.nn.Parameter(large), large.clone().requires_grad_() * 2,
    ]  # fmt: skip
    codec = GraphCodec()
    for tensor in [*dense, large[:, 1, ::3], large[0, 0, 0, :1].expand(5), large[0, 0, 0, ::200]]:
        for got in (codec.decode(codec.encode(tensor)), codec.copy(tensor), sent([tensor], 2)[0]):
            assert (type(got), got.dtype, got.requires_grad) == (type(tensor), tensor.dtype, tensor.requires_grad)
            assert torch.equal(got, tensor) and got.is_leaf and got.data_ptr() % 64 == 0
            assert not got.numel() or got.untyped_storage().data_ptr() != tensor.untyped_storage().data_ptr()
            assert got.stride() == tensor.stride() if any(tensor is one for one in dense) else got.is_contiguous()
    assert torch.equal(sent(large.to_sparse(), 2).to_dense(), large)


def test_a_view_of_a_tensor_travels_with_only_its_own_bytes():
    torch = pytest.importorskip("torch")
    head, data = GraphCodec().encode(torch.zeros(1 << 20).chunk(64)[3])
    assert (len(head) < 500, len(data)) == (True, 1 << 16)


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("kind", [scipy.sparse.csr_array, scipy.sparse.coo_matrix, scipy.sparse.csc_array])
def test_a_sparse_matrix_travels_as_its_arrays(ranks, kind):
    matrix = kind(np.tri(100))
    got = sent(matrix, ranks)
    assert (type(got), (got != matrix).nnz, np.shares_memory(got.data, matrix.data)) == (kind, 0, False)
    assert len(GraphCodec().encode(matrix)[0]) < 1500, "its numbers are outside the pickle"
