"""What the adapter of a library may need beside `taskgraph.register`.

Our own adapters in `libraries` use nothing else. `arrays` is for a library with arrays of its own, and `loaders` for
one that loads the items of a loop. It may import `state`, and all layers below. Read `libraries/emcee.py` first.
"""

from taskgraph.adapters import arrays, loaders
from taskgraph.core.system.origin import imported, is_of_program, own_work
from taskgraph.state.finding.digest import checksum
from taskgraph.state.objects.whole import reduce_by_attributes
from taskgraph.state.outputs.file_events import note_open
from taskgraph.state.outputs.updates import before_calls, note_reset, note_update, note_write
from taskgraph.state.probes.beside import IfPossible, Unsaved
from taskgraph.state.registry.adapter import (
    Generators,
    Holding,
    NormalForm,
    OpenFile,
    Tracker,
    instances_of,
    when_steps_begin,
    within,
)
from taskgraph.state.registry.attributes import attributes_of, named, set_attributes
from taskgraph.state.registry.kind import Checked, Kind, Parts, Reduced
from taskgraph.state.registry.layouts import Adjustment, RankChange, declare_layout
from taskgraph.state.registry.words import words
from taskgraph.state.saving.for_adapters import (
    Numbers,
    announce_files,
    compare_by,
    declare,
    declare_package,
    declare_parts,
    not_protected,
    register_files,
    register_generators,
    register_holding,
    register_thread_generators,
    register_tracker,
    replace_function,
    require,
    warn,
    without_drawing,
    wrap,
    wrapped,
)
from taskgraph.state.saving.pickling import CannotCopy

__all__ = [
    "Adjustment",
    "CannotCopy",
    "Checked",
    "Generators",
    "Holding",
    "IfPossible",
    "Kind",
    "NormalForm",
    "Numbers",
    "OpenFile",
    "Parts",
    "RankChange",
    "Reduced",
    "Tracker",
    "Unsaved",
    "announce_files",
    "arrays",
    "attributes_of",
    "before_calls",
    "checksum",
    "compare_by",
    "declare",
    "declare_layout",
    "declare_package",
    "declare_parts",
    "imported",
    "instances_of",
    "is_of_program",
    "loaders",
    "named",
    "not_protected",
    "note_open",
    "note_reset",
    "note_update",
    "note_write",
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
    "warn",
    "when_steps_begin",
    "within",
    "without_drawing",
    "words",
    "wrap",
    "wrapped",
]
