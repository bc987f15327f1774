"""Read and assign the states of the random number generators in the C and Fortran runtime libraries.

The program's compiled code may call `rand`, `drand48` or ``RANDOM_NUMBER``. Their states lie in the runtime libraries,
and not among the program's static variables. Each state is wrapped in an `Option`, so that each task can have its own.
"""

from __future__ import annotations

import ctypes
import re
import struct
from collections.abc import Iterable, Iterator
from typing import Any

from taskgraph.loops.variables.within_libraries.variable import Option

_LIBC: Any = ctypes.PyDLL(None)
_LIBC.setstate.restype = _LIBC.seed48.restype = ctypes.c_void_p
_LIBC.setstate.argtypes = [ctypes.c_void_p]

_STATE_BYTES = 8, 32, 64, 128, 256
"""The size of the state of glibc's `random` for each generator type. The state's first word modulo 5 is the type."""

_SPARE = ctypes.create_string_buffer(_STATE_BYTES[0])


def _exchange_rand(new: bytes | None = None) -> bytes:
    """Return the state of `rand` and `random`, and replace it with `new` if that is given.

    glibc has no getter, but `setstate` returns the address of the previous state. So the generator is briefly switched
    to a spare state.
    """
    address = _LIBC.setstate(_SPARE)
    old = ctypes.string_at(address, _STATE_BYTES[ctypes.c_int32.from_address(address).value % len(_STATE_BYTES)])
    if new is not None and len(new) == len(old):
        ctypes.memmove(address, new, len(new))
    _LIBC.setstate(address)
    return old


def _read_drand48() -> bytes:
    """Return the state of `drand48`. Only `seed48` reveals it, while replacing it, so it is then put back."""
    state = ctypes.string_at(_LIBC.seed48(bytes(6)), 6)
    _LIBC.seed48(state)
    return state


def _random_number(file: str) -> Option:
    """Return an option for the state of ``RANDOM_NUMBER``, which is thread-local. gfortran has compiled `file`."""
    random_seed = ctypes.PyDLL(file)._gfortran_random_seed_i4
    size = ctypes.c_int()
    random_seed(ctypes.byref(size), None, None)
    seed = ctypes.create_string_buffer(4 * size.value)
    # gfortran's array descriptor: address, offset, item size, version, rank, type, attribute, span, stride, and bounds.
    array = struct.pack("PnNibbhnnnn", ctypes.addressof(seed), -1, 4, 0, 1, 1, 0, 4, 1, 1, size.value)

    def read() -> bytes:
        random_seed(None, None, array)
        return seed.raw

    def assign(state: bytes) -> None:
        seed.raw = state
        random_seed(None, array, None)

    return Option(read, assign)


def generators_of(file: str, imported: Iterable[str]) -> Iterator[tuple[str, Option]]:
    """Yield a name and an option for each generator that the shared object `file` uses, given its imported symbols."""
    names = " ".join(imported)
    if re.search(r"\b(rand|random)\b", names):
        yield "the state of rand()", Option(_exchange_rand, _exchange_rand)
    if re.search(r"\b[dlm]rand48\b", names):
        yield "the state of drand48()", Option(_read_drand48, _LIBC.seed48)
    if re.search(r"\b_gfortran_a?random_r", names):
        yield "the state of RANDOM_NUMBER", _random_number(file)
