"""What the adapter of a library may need beside `taskgraph.register`. Our own adapters are written with it."""

from taskgraph.loop.state.adapter import OpenFile, Tracker, instances_of, when_steps_begin, within
from taskgraph.loop.state.attributes import attributes_of
from taskgraph.loop.state.for_adapters import (
    declare,
    declare_package,
    not_protected,
    register_files,
    register_tracker,
    require,
    wrap,
    wrapped,
)
from taskgraph.loop.state.origin import imported

__all__ = [
    "OpenFile",
    "Tracker",
    "attributes_of",
    "declare",
    "declare_package",
    "imported",
    "instances_of",
    "not_protected",
    "register_files",
    "register_tracker",
    "require",
    "when_steps_begin",
    "within",
    "wrap",
    "wrapped",
]
