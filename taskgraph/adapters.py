"""What the adapter of a library may need beside `taskgraph.register`. Our own adapters are written with it."""

from taskgraph.loop.state.adapter import Holding, OpenFile, Tracker, instances_of, when_steps_begin, within
from taskgraph.loop.state.attributes import attributes_of
from taskgraph.loop.state.for_adapters import (
    declare,
    declare_package,
    not_protected,
    register_files,
    register_holding,
    register_thread_generators,
    register_tracker,
    require,
    without_drawing,
    wrap,
    wrapped,
)
from taskgraph.loop.state.origin import imported, own_work
from taskgraph.loop.state.pickling import CannotCopy

__all__ = [
    "CannotCopy",
    "Holding",
    "OpenFile",
    "Tracker",
    "attributes_of",
    "declare",
    "declare_package",
    "imported",
    "instances_of",
    "not_protected",
    "own_work",
    "register_files",
    "register_holding",
    "register_thread_generators",
    "register_tracker",
    "require",
    "when_steps_begin",
    "within",
    "without_drawing",
    "wrap",
    "wrapped",
]
