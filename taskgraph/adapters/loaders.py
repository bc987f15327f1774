"""For a library that loads the items of a loop: a resume goes on at the saved item, and loads none again."""

from taskgraph.state.comparing.last_item import checksum_of_item
from taskgraph.state.registry.adapter import Cursor
from taskgraph.state.saving.for_adapters import lacks_position, register_batching, register_cursor, register_examples
from taskgraph.state.saving.position import Batching, batching_of
from taskgraph.state.saving.sources import SourceParts, innermost

__all__ = [
    "Batching",
    "Cursor",
    "SourceParts",
    "batching_of",
    "checksum_of_item",
    "innermost",
    "lacks_position",
    "register_batching",
    "register_cursor",
    "register_examples",
]
