"""Find the static variables of the program's own compiled code: those of C, and Fortran's modules, COMMON and SAVE."""

from __future__ import annotations

import ctypes
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from taskgraph.loop.state.kinds import LOWEST_ADDRESS
from taskgraph.loop.state.origin import is_library, own_work

_OF_TOOLS = re.compile(
    r"f2py|pybind|nanobind|[Ss]wig|SWIG|cffi|__[Pp]yx(?!_v_)|__pyx_v_\w+View|Py[A-Z_]|npy_|^completed\.|__dso_|gomp|gcov"
    r"|^DW\.|ioinit|^doc_|kwlist|^moduledef|_module$|_error$"
)
"""The variables that compilers and generators of wrappers add."""

_INSTALLED = re.compile(r"^/(usr|opt|memfd)|/lib(64|exec)?/|/\.cache/")
_OURS = str(Path(__file__).resolve().parents[3])


class Mapping(NamedTuple):
    """A range of addresses of this process, and the file behind it."""

    start: int
    end: int
    file: str


def _mappings() -> list[Mapping]:
    with own_work(), open("/proc/self/maps", encoding="utf-8", errors="surrogateescape") as lines:
        rows = [[*line.rstrip().split(maxsplit=5), ""] for line in lines]
    return [Mapping(int(row[0].partition("-")[0], 16), int(row[0].partition("-")[2], 16), row[5]) for row in rows]


def own_files() -> dict[str, int]:
    """Return the shared objects of this process that were not installed, each with its first address."""
    files = {one.file: one.start for one in reversed(_mappings()) if re.search(r"\.so(\.\d+)*$", one.file)}
    return {file: files[file] for file in sorted(files) if _is_own(file)}


def _is_own(file: str) -> bool:
    if file.startswith(_OURS + "/") or os.path.basename(file) in os.environ.get("LD_PRELOAD", ""):
        return False
    home = os.path.dirname(os.path.abspath(sys.argv[0]))
    is_beside_script = os.path.dirname(file) in (home, f"{home}/lib") and home not in ("/", os.path.expanduser("~"))
    return (is_beside_script or not _INSTALLED.search(file)) and not is_library(file)


@contextmanager
def _opened(file: str) -> Iterator[Any]:
    from elftools.elf.elffile import ELFFile  # the import takes 50 ms, and few programs need it

    with own_work(), open(file, "rb") as stream:
        yield ELFFile(stream)


def static_variables(file: str, address: int) -> Iterator[tuple[str, NDArray[np.uint8] | None]]:
    """Yield the name and the memory of each variable of a shared object that can change. None: it cannot be found."""
    with _opened(file) as elf:
        table = elf.get_section_by_name(".symtab")
        if table is None:
            yield "what strip has made nameless", None
            table = elf.get_section_by_name(".dynsym")
        writable = {elf.get_section_index(name) for name in (".data", ".bss", ".ldata", ".lbss")}
        for symbol in table.iter_symbols():
            if not symbol["st_size"] or _OF_TOOLS.search(symbol.name):
                continue
            if symbol["st_info"]["type"] == "STT_TLS":
                yield symbol.name, None
            elif symbol["st_shndx"] in writable:
                memory = (ctypes.c_uint8 * symbol["st_size"]).from_address(address + symbol["st_value"])
                yield symbol.name, np.frombuffer(memory, np.uint8)


def imported_symbols(file: str) -> list[str]:
    """Return the names of the functions and variables that a shared object needs from others."""
    with _opened(file) as elf:
        return [one.name for one in elf.get_section_by_name(".dynsym").iter_symbols() if one["st_shndx"] == "SHN_UNDEF"]


def pointed_at(memory: NDArray[np.uint8]) -> set[str]:
    """Return the files into which a variable seems to point. Allocated memory has an empty name."""
    words = memory[: memory.size // 8 * 8].view(np.uint64)
    may_be_low = (id(None) < LOWEST_ADDRESS) & (words.size <= 64) & (words % 16 == 0)  # as the heap of some Pythons is
    words = words[((words > LOWEST_ADDRESS) | may_be_low) & (words > 1 << 22) & (words < 1 << 48)]
    if not words.size:
        return set()
    mappings = [one for one in _mappings() if one.start > LOWEST_ADDRESS or one.file == "[heap]"]
    places = np.searchsorted(np.array([one[:2] for one in mappings], np.uint64).ravel(), words, side="right")
    return {mappings[at // 2].file.removeprefix("[heap]") for at in np.unique(places) if at % 2}
