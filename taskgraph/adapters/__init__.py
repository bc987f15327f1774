"""What the adapter of a library may need beside `taskgraph.register`. Our own adapters use nothing else.

`arrays` is for a library with arrays of its own, and `loaders` for one that loads the items of a loop.
"""

from taskgraph.adapters import arrays, loaders
from taskgraph.loop.state.adapter import Generators, Holding, OpenFile, Tracker, instances_of, when_steps_begin, within
from taskgraph.loop.state.attributes import attributes_of, named, set_attributes
from taskgraph.loop.state.digest import checksum
from taskgraph.loop.state.for_adapters import (
    Numbers,
    declare,
    declare_package,
    not_protected,
    register_files,
    register_generators,
    register_holding,
    register_thread_generators,
    register_tracker,
    replace_function,
    require,
    without_drawing,
    wrap,
    wrapped,
)
from taskgraph.loop.state.kind import Checked, Kind, Parts, Reduced
from taskgraph.loop.state.origin import imported, is_of_program, own_work
from taskgraph.loop.state.pickling import CannotCopy
from taskgraph.loop.state.whole import reduce_by_attributes

__all__ = [
    "CannotCopy",
    "Checked",
    "Generators",
    "Holding",
    "Kind",
    "Numbers",
    "OpenFile",
    "Parts",
    "Reduced",
    "Tracker",
    "arrays",
    "attributes_of",
    "checksum",
    "declare",
    "declare_package",
    "imported",
    "instances_of",
    "is_of_program",
    "loaders",
    "named",
    "not_protected",
    "own_work",
    "reduce_by_attributes",
    "register_files",
    "register_generators",
    "register_holding",
    "register_thread_generators",
    "register_tracker",
    "replace_function",
    "require",
    "set_attributes",
    "when_steps_begin",
    "within",
    "without_drawing",
    "wrap",
    "wrapped",
]
