"""Accelerate: its loaders, which note in a state of the process that they are in use."""

from __future__ import annotations

from typing import Any

from taskgraph.loop.state.adapter import Adapter, adapt_for_steps
from taskgraph.loop.state.attributes import attributes_of, named, set_attributes
from taskgraph.loop.state.kind import Kind, Parts

_IN_USE = "_dataloader_references_ref"


class _Gradients(Kind):
    """`GradientState`. Each loader says for itself whether it is in use."""

    levels = 1

    def parts(self, value: Any) -> Parts:
        return named(self.content(value))

    def content(self, value: Any) -> Any:
        return {name: one for name, one in vars(value).items() if name != _IN_USE}

    def fill(self, value: Any, content: Any) -> None:
        vars(value).update(content)


class _Loader(Kind):
    """What ``prepare`` makes of a `DataLoader`. Gradients are accumulated until the last batch of the one in use."""

    levels = 2
    has_hidden_state = True

    def parts(self, value: Any) -> Parts:
        return named(attributes_of(value))

    def content(self, value: Any) -> Any:
        return attributes_of(value), any(one is value for one in value.gradient_state.dataloader_references)

    def hidden(self, value: Any) -> object:
        return value.iteration

    def fill(self, value: Any, content: Any) -> None:
        attributes, is_in_use = content
        set_attributes(value, attributes_of(value), attributes)
        value.gradient_state._remove_dataloader(value)
        if is_in_use:
            value.gradient_state._add_dataloader(value)


def _lacks_position(loader: Any) -> str | None:
    return None if loader.use_stateful_dataloader else "it has a state_dict only with use_stateful_dataloader=True"


adapt_for_steps("accelerate.state.GradientState", Adapter(_Gradients()))
adapt_for_steps("accelerate.data_loader.DataLoaderAdapter", Adapter(_Loader(), lacks_position=_lacks_position))
