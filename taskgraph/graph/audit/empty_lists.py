"""Find ``self.losses += [loss]`` where `protect` has made an array of an empty list. NumPy then adds to no element."""

from __future__ import annotations

from collections.abc import Iterator
from types import FunctionType

from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.system.origin import is_of_program
from taskgraph.state.cpython.flow import code_within
from taskgraph.state.cpython.names import attributes_extended


def extended_empty_arrays(replica: Replica) -> Iterator[str]:
    """Yield a warning for each such attribute in the methods of a task."""
    for name in replica.names.of_empty_lists():
        classes = (cls for cls in type(replica.task).__mro__ if is_of_program(cls.__module__))
        methods = (one.__code__ for cls in classes for one in vars(cls).values() if type(one) is FunctionType)
        for code in (code for method in methods for code in (method, *code_within(method))):
            if name.path[-1].key in attributes_extended(code):
                yield (
                    f"{name} += [...] in {code.co_qualname} appends nothing, because protect has turned the empty list "
                    f"into an array. To keep it a list, write framework.protect({name.state!r}, [], copy=False)"
                )
                break
