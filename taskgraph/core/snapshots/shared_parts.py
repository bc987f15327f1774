"""Cut the pieces of shared state out of the parts of a snapshot, and put them back (`core.snapshots.pieces`)."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from taskgraph.core.protocol.shared_pieces import Digest
from taskgraph.core.snapshots.notes import has_references
from taskgraph.core.snapshots.packs import digest_of
from taskgraph.core.snapshots.pieces import (
    PieceIndex,
    PieceReference,
    StoredPiece,
    decode_references,
    encode_references,
)
from taskgraph.core.snapshots.slot_file import StoredSnapshot
from taskgraph.core.snapshots.slots import Refusal, SlotDir
from taskgraph.data_classes import NamedTuple


def without_pieces(parts: Sequence[Any], shared: Mapping[int, Digest]) -> list[Any]:
    """Return the parts to store, with the pieces emptied and their references appended.

    `shared` maps the position of each piece to its digest.
    """
    references = encode_references(map(PieceReference._make, shared.items()))
    return [*(b"" if at in shared else part for at, part in enumerate(parts)), references]


class Contents(NamedTuple):
    """The parts of a snapshot as its task saved them, and the slots that hold them."""

    parts: list[memoryview]
    slots: Collection[StoredSnapshot]

    def are_valid(self, host: SlotDir) -> bool:
        """Return True if none of the slots has been freed, so that everything read from the parts so far is valid."""
        return all(host.table.is_whole(one.slot, one.cycle) for one in self.slots)

    def copies(self, host: SlotDir) -> list[bytearray] | Refusal:
        """Return a copy of each part, or GONE."""
        copies = list(map(bytearray, self.parts))
        return copies if self.are_valid(host) else Refusal.GONE


def contents_of(
    host: SlotDir, snapshot: StoredSnapshot, checked: dict[Digest, StoredPiece] | None = None
) -> Contents | Refusal:
    """Verify a snapshot and its pieces. Return its parts, or the refusal GONE or DAMAGED.

    `checked` collects the verified pieces of one boundary, so that a piece of several tasks is hashed only once.
    """
    checked = {} if checked is None else checked
    stored = host.view(snapshot)
    if isinstance(stored, Refusal):
        return stored
    if not has_references(snapshot.note):
        return Contents(stored, [snapshot])
    *parts, last = stored
    references, held = decode_references(last), {**PieceIndex(host).at(snapshot.boundary), **checked}
    if any(one.digest not in held for one in references):
        return Refusal.GONE
    new = {digest: held[digest] for _, digest in references if digest not in checked}
    is_intact = all(digest_of(piece.memory) == digest for digest, piece in new.items())
    contents = Contents(parts, {snapshot, *(held[one.digest].pack for one in references)})
    if not contents.are_valid(host):
        return Refusal.GONE
    if not is_intact:
        return Refusal.DAMAGED
    checked |= new
    for part, digest in references:
        contents.parts[part] = held[digest].memory
    return contents
