"""Make PyTorch treat a sample alike in any batch, apart from what the user's model and loss do to mix samples.

The model stays in training mode, because ``model.eval()`` may skip terms of the loss.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only

_CONSTANTS = {"randn": 0.5, "normal": 0.5, "rand": 0.5, "uniform": 0.5, "exponential": 0.5, "bernoulli": 1}
_OTHER_DRAWS = "randperm", "multinomial", "random", "poisson", "binomial", "geometric"
"""Two of these may agree by chance, so that a repetition with another seed would not reveal them."""
_PRODUCTS = "mm", "addmm", "bmm", "convolution", "convolution_backward", "linear", "matmul"
_SUMS = "sum", "mean"


class ConstantDraws(TorchDispatchMode):  # type: ignore[misc]
    """Replaces random tensors by constant ones.

    Attributes
    ----------
    is_precise
        Whether to compute matrix products and convolutions in float64.
    jitter
        If set, it draws an error in the last bits of each term of a product or a sum, to show what rounding can do.
    has_16_bits
        Whether any result had half precision.
    has_drawn, normalizes_batch
        Whether a draw, or a batch normalization, could not be replaced.
    """

    is_precise = has_16_bits = has_drawn = normalizes_batch = False
    jitter: torch.Generator | None = None

    def __torch_dispatch__(self, op: Any, types: object, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        name = op.overloadpacket.__name__
        if self.jitter is not None and name in (*_PRODUCTS, *_SUMS):
            args = tree_map_only(torch.Tensor, self._jittered, args)
        if self.is_precise and name in _PRODUCTS and args[0].is_floating_point() and not kwargs:
            result = op(*tree_map_only(torch.Tensor, torch.Tensor.double, args))
            return tree_map_only(torch.Tensor, lambda one: one.to(args[0].dtype), result)
        if name == "native_dropout":  # a GPU's fused kernel
            return args[0].clone(), torch.ones_like(args[0], dtype=torch.bool)
        result = op(*args, **kwargs or {})
        name = name.removesuffix("_like").rstrip("_")
        self.has_16_bits |= getattr(result, "dtype", None) in (torch.bfloat16, torch.float16)
        self.has_drawn |= name in _OTHER_DRAWS
        self.normalizes_batch |= _normalizes_batch(name, args)
        if op is torch.ops.aten.bernoulli.default:  # a probability of 0 protects padding
            return result.copy_(args[0] > 0)
        if name == "randint":
            bounds = [one for one in args if isinstance(one, int)]
            return result.fill_(bounds[0] if len(bounds) == 2 else 0)
        return result.fill_(_CONSTANTS[name]) if name in _CONSTANTS else result

    def _jittered(self, tensor: Any) -> Any:
        if not tensor.is_floating_point() or tensor.layout is not torch.strided:
            return tensor
        errors = 2 * torch.rand(tensor.shape, generator=self.jitter, device="cpu") - 1
        # One bit may be rounded away again, but half precision has no more to spare.
        size = torch.finfo(tensor.dtype).eps * (16 if tensor.element_size() > 2 else 1)
        return tensor + tensor * errors.to(tensor) * size


@contextmanager
def independent_samples() -> Iterator[ConstantDraws]:
    """Make draws constant and freeze BatchNorm. Compilers are off, so that they learn nothing from these calls."""
    functional, original = torch.nn.functional, torch.nn.functional.batch_norm
    functional.batch_norm = _frozen_batch_norm
    try:
        with torch.compiler.set_stance("force_eager"), torch.jit.optimized_execution(False), ConstantDraws() as mode:
            yield mode
    finally:
        functional.batch_norm = original


def _normalizes_batch(name: str, args: Sequence[Any]) -> bool:
    """Recognize a BatchNorm that bypasses Python, as in TorchScript. InstanceNorm uses its kernel on a batch of one."""
    return name.endswith("_batch_norm") and args[5] is True and len(args[0]) > 1


def _frozen_batch_norm(
    input: Any,
    running_mean: Any,
    running_var: Any,
    weight: Any = None,
    bias: Any = None,
    training: bool = False,
    momentum: float = 0.1,
    eps: float = 1e-5,
) -> Any:
    if running_mean is None:
        running_mean, running_var = input.new_zeros(input.shape[1]), input.new_ones(input.shape[1])
    return torch.batch_norm(input, weight, bias, running_mean, running_var, False, 0.0, eps, False)
