"""Find the pieces of shared state that a snapshot refers to (`taskgraph.core.protocol.shared_pieces`).

The pieces of a boundary are stored in *packs*, which are slots that belong to no task (`core.snapshots.packs`). A pack
begins with an index of each piece's digest and length. The pieces follow, aligned to 64 bytes.

A snapshot with pieces has a flag in its note. The parts that are pieces are left empty, and an extra last part has a
`PieceReference` for each. So the snapshot is the same on every host, wherever that host stores the pieces.

Keepers use this module too, so it must not import tasks or NumPy.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate

from taskgraph._native.snapshots.slots import SHARED
from taskgraph.core.protocol.shared_pieces import DIGEST_BYTES, Digest, is_restorable
from taskgraph.core.snapshots.notes import has_references
from taskgraph.core.snapshots.slot_file import SlotMemory, StoredSnapshot
from taskgraph.core.snapshots.slots import SlotDir
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import Epoch

INDEX_ENTRY = struct.Struct(f"<{DIGEST_BYTES}sQ")

_REFERENCE = struct.Struct(f"<Q{DIGEST_BYTES}s")
_LINE = 64


class PieceReference(NamedTuple):
    """A piece of a snapshot: which part it is, and its digest."""

    part: int
    digest: Digest


def encode_references(references: Iterable[PieceReference]) -> bytes:
    """Encode references as the last part of a snapshot."""
    return b"".join([_REFERENCE.pack(*one) for one in references])


def decode_references(part: bytes | bytearray | memoryview) -> list[PieceReference]:
    """Decode the last part of a snapshot."""
    return list(map(PieceReference._make, _REFERENCE.iter_unpack(part)))


def references_of(slots: SlotDir, snapshot: StoredSnapshot) -> list[PieceReference] | None:
    """Return the references of a snapshot that has pieces, or None if the snapshot has been freed."""
    blocks = slots.map(snapshot)
    part = None if blocks is None else bytes(blocks.contents()[-1])
    return decode_references(part) if part is not None and slots.table.is_whole(*snapshot[6:8]) else None


def offsets_in_pack(lengths: Sequence[int]) -> list[int]:
    """Return the offsets of pieces of these lengths in a pack, followed by the offset of their end."""
    return list(accumulate(-(-length // _LINE) * _LINE for length in (INDEX_ENTRY.size * len(lengths), *lengths)))


class StoredPiece(NamedTuple):
    """A piece in a pack. Its memory is valid as long as the pack is complete."""

    pack: StoredSnapshot
    memory: memoryview


class PieceIndex:
    """The pieces that a host has. For use by one thread."""

    def __init__(self, slots: SlotDir) -> None:
        self._slots = slots
        self._known: dict[StoredSnapshot, dict[Digest, StoredPiece]] = {}

    def at(self, boundary: Epoch) -> Mapping[Digest, StoredPiece]:
        """Return the pieces in the complete packs of a boundary, of any generation."""
        packs = self._slots.inventory(SHARED)
        self._known = {pack: self._known[pack] for pack in packs if pack in self._known}
        found: dict[Digest, StoredPiece] = {}
        for pack in packs:
            if pack.boundary == boundary:
                if pack not in self._known:
                    self._known[pack] = self._read(pack)
                found |= self._known[pack]
        return found

    def _read(self, pack: StoredSnapshot) -> dict[Digest, StoredPiece]:
        """Return the pieces of a pack. It has none if its index is damaged, or if it has been freed meanwhile."""
        mapped = self._slots.files.map(SlotMemory(pack.file, pack.start, pack.size))
        memory = memoryview(mapped)[pack.start : pack.start + pack.size]
        index = bytes(memory[: INDEX_ENTRY.size * pack.parts])
        if zlib.crc32(index) != pack.checksum or not self._slots.table.is_whole(pack.slot, pack.cycle):
            return {}
        entries = list(INDEX_ENTRY.iter_unpack(index))
        offsets = offsets_in_pack([length for _, length in entries])
        return {
            digest: StoredPiece(pack, memory[offset : offset + length])
            for (digest, length), offset in zip(entries, offsets, strict=False)
        }


def free_unrestorable(slots: SlotDir) -> None:
    """Free the snapshots whose pieces are gone. Call this between raising the floor and reading the inventory."""
    if not slots.table.has_slots(SHARED):
        return
    # Pieces are completed before their snapshot. Listing the snapshots first therefore misses no piece, even if a newer
    # generation is already writing.
    snapshots = [snapshot for snapshot in slots.inventory() if has_references(snapshot.note)]
    index = PieceIndex(slots)
    held = {boundary: index.at(boundary) for boundary in {snapshot.boundary for snapshot in snapshots}}
    for snapshot in snapshots:
        digests = [one.digest for one in references_of(slots, snapshot) or ()]
        if not is_restorable(digests, held[snapshot.boundary]):
            slots.free(snapshot, slots.floor)
