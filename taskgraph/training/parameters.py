"""The parameters of the optimizers: their names, and which of them are sliced, whole or sparse."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import torch

from taskgraph.errors import TaskgraphError, UsageError
from taskgraph.training.layout import CHUNK_ON_CPU, CHUNK_ON_DEVICE, ParameterLayout
from taskgraph.training.recipe import Recipe
from taskgraph.training.tensors import has_no_gaps, is_finite

ELEMENTWISE = "SGD", "Adam", "AdamW", "Adamax", "NAdam", "RAdam", "RMSprop", "Adagrad", "Adadelta", "ASGD", "Rprop"
MOST_UNDIVIDED = 1 << 18
"""Up to this many weights, each process steps them all by default. Exchanging slices would take longer."""


class Diverged(TaskgraphError):
    """A step has produced weights that are not finite."""


def modules_of(recipe: Recipe) -> dict[str, Any]:
    """Return the modules of the model and of the declared state. Their names do not depend on ``torch.compile``."""
    seen: set[Any] = set()
    found: dict[str, Any] = {}
    for prefix, root in recipe.saved_objects().items():
        for name, module in root.named_modules(seen, prefix) if isinstance(root, torch.nn.Module) else ():
            found[name.replace("._orig_mod", "") + (" (compiled)" if "_orig_mod" in module._modules else "")] = module
    return found


def is_elementwise(optimizer: Any) -> bool:
    """Return whether an optimizer gives the same result on slices. A subclass may need whole tensors."""
    return any(type(optimizer) is getattr(torch.optim, name) for name in ELEMENTWISE)


def has_hooks(optimizer: Any) -> bool:
    """Return whether the step of an optimizer calls hooks of the user."""
    return any(getattr(optimizer, f"_optimizer_step_{when}_hooks", None) for when in ("pre", "post"))


def takes_sparse(optimizer: Any, group: Mapping[str, Any]) -> bool:
    """Return whether a group should get sparse gradients. With momentum, SGD would collect the rows of all steps."""
    if isinstance(optimizer, torch.optim.SparseAdam):
        return True
    needs_dense = has_hooks(optimizer) or any(group.get(name) for name in ("weight_decay", "momentum", "fused"))
    return type(optimizer) in (torch.optim.SGD, torch.optim.Adagrad) and not needs_dense


class Parameters:
    """The parameters of a recipe. Call `refresh` after anything that may have changed its objects.

    Attributes
    ----------
    by_name
        All that have been seen. Snapshots save this dict, so a parameter keeps its name if it moves, as by pruning.
    owners
        The optimizer and the group of each optimized parameter, by name.
    device
        Where the trained ones are.
    """

    def __init__(self, recipe: Recipe) -> None:
        self._recipe = recipe
        self.by_name: dict[str, Any] = {}
        self.owners: dict[str, tuple[Any, dict[str, Any]]] = {}
        self._signature: object = None
        for name, parameter in self._candidates():
            if torch.nn.parameter.is_lazy(parameter):
                raise UsageError(f"{name} has no shape yet, since its module is lazy: call the model before start()")
        self.refresh()
        devices = {self.by_name[name].device for name in self.owners if self.by_name[name].requires_grad}
        if not devices:
            raise UsageError("no parameter of the optimizer requires a gradient: call requires_grad_() on some")
        if len(devices) > 1:
            raise UsageError(f"the trained parameters are on the devices {sorted(map(str, devices))}: use only one")
        self.device = devices.pop()
        # Some models forbid a transition with a weight of minus infinity.
        self._may_be_infinite = {name for name in self.owners if not is_finite(self.by_name[name])}

    def refresh(self, *, is_forced: bool = False) -> bool:
        """Look at the optimizers again. Return whether their parameters have changed in any way but their values."""
        owned = list(self._owned())
        signature = [(id(group), id(one), one.requires_grad, one.data_ptr()) for one, _, group in owned]
        if signature == self._signature and not is_forced:
            return False
        names = {parameter: name for name, parameter in self.by_name.items()}
        for name, parameter in self._candidates():
            if parameter not in names:
                names[parameter] = f"{name} #{len(names)}" if name in self.by_name else name
                self.by_name[names[parameter]] = parameter
        self.owners = {names[parameter]: (optimizer, group) for parameter, optimizer, group in owned}
        self._signature = signature
        return True

    def layout(self, earlier: Collection[str]) -> ParameterLayout:
        """Return the layout for the next step. Parameters of the `earlier` one stay in it, and so keep their state."""
        recipe = self._recipe
        embeddings = {
            module._parameters.get("weight")
            for module in modules_of(recipe).values()
            if isinstance(module, torch.nn.Embedding | torch.nn.EmbeddingBag) and module.sparse
        }
        trained = [name for name in sorted(self.owners) if self.by_name[name].requires_grad or name in earlier]
        sparse = [name for name in trained if self._stays_sparse(name, embeddings)]
        dense = {name: self.by_name[name] for name in trained if name not in sparse}

        wants_slices = recipe.shard_optimizer
        if wants_slices is None:
            wants_slices = sum(parameter.numel() for parameter in dense.values()) > MOST_UNDIVIDED
        may_slice = wants_slices and not any(map(has_hooks, recipe.optimizers))  # a hook may read any gradient
        overlapping = self._overlapping()
        sliced, whole = [], []
        for name, parameter in dense.items():
            is_plain = has_no_gaps(parameter) and not parameter.is_complex() and parameter not in overlapping
            if may_slice and is_plain and is_elementwise(self.owners[name][0]):
                sliced.append((name, parameter.numel()))
            else:
                whole.append(name)
        longest = CHUNK_ON_CPU if self.device.type == "cpu" else CHUNK_ON_DEVICE
        return ParameterLayout(tuple(sliced), tuple(whole), tuple(sparse), recipe.tasks, longest)

    def _stays_sparse(self, name: str, embeddings: Collection[Any]) -> bool:
        optimizer, group = self.owners[name]
        is_sparse = self.by_name[name] in embeddings or isinstance(optimizer, torch.optim.SparseAdam)
        return is_sparse and takes_sparse(optimizer, group)

    def check_finite(self, changed: Mapping[str, Any], step: int) -> None:
        """Raise `Diverged` unless some new weights, by the name of their parameter, are finite in a step from 0."""
        for name, weights in changed.items():
            if not is_finite(weights) and (name not in self._may_be_infinite or weights.isnan().any()):
                raise Diverged(
                    f"the training has diverged: step {step + 1} makes {name} NaN or infinite. No checkpoint has these "
                    "weights. Lower the learning rate, set clip_norm=, or look for a micro-batch whose loss is NaN"
                )

    def _owned(self) -> Iterator[tuple[Any, Any, dict[str, Any]]]:
        for optimizer in self._recipe.optimizers:
            for group in optimizer.param_groups:
                for parameter in group["params"]:
                    yield parameter, optimizer, group

    def _candidates(self) -> Iterator[tuple[str, Any]]:
        """Yield names and parameters. Those outside of all modules are named by their position among these."""
        in_modules = set()
        for prefix, module in modules_of(self._recipe).items():
            for name, parameter in module.named_parameters(prefix, recurse=False):
                in_modules.add(parameter)
                yield name, parameter
        others = (parameter for parameter, _, _ in self._owned() if parameter not in in_modules)
        for position, parameter in enumerate(others):
            yield f"parameter {position} outside the model", parameter

    def _overlapping(self) -> set[Any]:
        """Return the parameters whose memory is stepped more than once. These steps must follow each other."""
        counts = Counter(parameter for parameter, _, _ in self._owned())
        found = {parameter for parameter, count in counts.items() if count > 1}
        end, furthest = 0, None
        for parameter in sorted(counts, key=torch.Tensor.data_ptr):
            if parameter.data_ptr() < end and parameter.numel():
                found |= {parameter, furthest}
            last = sum(
                (length - 1) * stride for length, stride in zip(parameter.shape, parameter.stride(), strict=True)
            )
            if parameter.numel() and (own_end := parameter.data_ptr() + (last + 1) * parameter.element_size()) > end:
                end, furthest = own_end, parameter
        return found
