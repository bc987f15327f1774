from collections.abc import Sequence
from typing import TypeAlias

_Run: TypeAlias = tuple[int, int, int]
_Base: TypeAlias = tuple[int, int, int]

__pyx_capi__: dict[str, object]
"""The functions that other compiled modules import."""

def encode(
    task: int,
    boundary: int,
    generation: int,
    note: int,
    form: int,
    checksum: int,
    block: int,
    lengths: Sequence[int],
    base: _Base | None,
    runs: Sequence[_Run],
    nbytes: int,
) -> bytes: ...
def decode(
    header: bytes,
) -> tuple[
    int,
    int,
    int,
    int,
    int,
    int,
    int,
    tuple[int, ...],
    _Base | None,
    tuple[_Run, ...],
    int,
]: ...
