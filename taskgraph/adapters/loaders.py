"""For a library that loads the items of a loop: a resume goes on at the saved item, and loads none again."""

from taskgraph.state.adapter import Cursor
from taskgraph.state.for_adapters import lacks_position, register_batching, register_cursor
from taskgraph.state.last_item import checksum_of_item
from taskgraph.state.position import Batching, batching_of
from taskgraph.state.sources import SourceParts, innermost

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
]
