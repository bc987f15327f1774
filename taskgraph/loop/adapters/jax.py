"""JAX: what `jax.jit` returns only calls a function of the program."""

from __future__ import annotations

from taskgraph.loop.state.adapter import (
    Adapter,
    adapt,
)
from taskgraph.loop.state.kinds import CALLER

adapt(lambda cls: cls.__name__ == "PjitFunction", Adapter(CALLER))
