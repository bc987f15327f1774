"""Find the static variables of the program's own compiled code: those of C, and Fortran's modules, COMMON and SAVE.

Their bytes are all that is known of them. So a pointer can be exchanged between the tasks of a process, but not saved.
"""

from __future__ import annotations

import ctypes
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from taskgraph.core.system.origin import is_library, own_work
from taskgraph.state.kinds import LOWEST_ADDRESS

_OF_TOOLS = re.compile(
    r"completed\.|__dso_|DW\.|\.gomp|__gcov|_ZStL8__ioinit"  # of compilers
    r"|_Z(GV)?(Z*NK?(8pybind11|8nanobind|St|9__gnu_cxx|10__cxxabi)|Z\d+PyInit_|L?\d+(pybind11|nanobind)_)"  # of C++
    r"|_?Py[A-Z_]|_?npy_|_?f2py_|_active_cb_|doc_f2py|capi_kwlist|moduledef|_cffi_|(_ZL\d+)?_?([Ss]wig|SWIG)"
    r"|(_ZZ?L\d+)?(__[Pp]yx(?!_v_)|__pyx_v_\w+View)|(generic|strided|indirect|(indirect_)?contiguous)$"  # of Cython
)
"""The beginnings of the names of variables that compilers and generators of wrappers add."""

_INSTALLED = re.compile(r"^/(usr|opt|memfd)|/lib(64|exec)?/|\.libs/|/\.cache/(?!torch_extensions)")  # wheels have .libs
_OF_MPI = re.compile("libmpi|libopen-|libpmix|libuc[mpst]|libfabric|mca_")
_OURS = str(Path(__file__).resolve().parents[4])
_DELETED = " (deleted)"


class _Mapping(NamedTuple):
    """A range of addresses of this process, and the file behind it."""

    start: int
    end: int
    file: str


def _mappings() -> list[_Mapping]:
    with own_work(), open("/proc/self/maps", encoding="utf-8", errors="surrogateescape") as lines:
        rows = [[*line.rstrip().split(maxsplit=5), ""] for line in lines]
    return [_Mapping(int(row[0].partition("-")[0], 16), int(row[0].partition("-")[2], 16), row[5]) for row in rows]


def own_files() -> dict[str, int]:
    """Return the shared objects of this process that were not installed, each with its first address."""
    files = {one.file: one.start for one in reversed(_mappings())}
    shared = (file for file in sorted(files) if re.search(r"\.so(\.\d+)*$", file.removesuffix(_DELETED)))
    return {file: files[file] for file in shared if _is_own(file)}


def _is_own(file: str) -> bool:
    name = os.path.basename(file)
    if file.startswith(_OURS + "/") or _OF_MPI.match(name) or name in os.environ.get("LD_PRELOAD", ""):
        return False
    if file.startswith((f"{sys.prefix}/lib", f"{sys.base_prefix}/lib")) or is_library(file):
        return False
    script = Path(sys.argv[0]).resolve()
    for project in script.parents[:2] if script.parent.name != "bin" else ():
        if len(project.parts) > 2 and project != Path.home() and file.startswith(f"{project}/"):
            return not _INSTALLED.search(re.sub(r"^/(build/)?lib/", "/", file.removeprefix(str(project))))
    return not _INSTALLED.search(file)


class Symbols(NamedTuple):
    """What the symbol tables of a shared object tell.

    Attributes
    ----------
    variables
        The name and the memory of each variable that can change. The memory is None if it cannot be found.
    imported
        The names of the functions and variables that it needs from other shared objects.
    """

    variables: list[tuple[str, NDArray[np.uint8] | None]]
    imported: list[str]


def symbols_of(file: str, address: int) -> Symbols:
    """Read the symbol tables of a shared object, given its first address in this process."""
    with suppress(OSError), _opened(file) as elf:
        exported, whole = elf.get_section_by_name(".dynsym"), elf.get_section_by_name(".symtab")
        found = Symbols([], [one.name for one in exported.iter_symbols() if one["st_shndx"] == "SHN_UNDEF"])
        if whole is None:
            found.variables.append(("what strip has made nameless", None))
        writable = {elf.get_section_index(name) for name in (".data", ".bss", ".ldata", ".lbss")}
        module = os.path.basename(file).partition(".")[0]
        for one in (whole or exported).iter_symbols():
            if not one["st_size"] or _OF_TOOLS.match(one.name) or one.name in (f"{module}_error", f"{module}_module"):
                continue
            if one["st_info"]["type"] == "STT_TLS":
                found.variables.append((one.name, None))
            elif one["st_shndx"] in writable:
                memory = (ctypes.c_uint8 * one["st_size"]).from_address(address + one["st_value"])
                found.variables.append((one.name, np.frombuffer(memory, np.uint8)))
        return found
    return Symbols([("each variable", None)], [])


@contextmanager
def _opened(file: str) -> Iterator[Any]:
    from elftools.elf.elffile import ELFFile  # the import takes 50 ms, and few programs need it

    with own_work(), open(file, "rb") as stream:
        yield ELFFile(stream)


def pointed_at(memory: NDArray[np.uint8]) -> set[str]:
    """Return the files into which a variable seems to point. Allocated memory has an empty name."""
    words = memory[: memory.size // 8 * 8].view(np.uint64)
    may_be_low = (id(None) < LOWEST_ADDRESS) & (words.size <= 64) & (words % 16 == 0)  # as the heap of some Pythons is
    words = words[((words > 1 << 46) | (may_be_low & (words > 1 << 22))) & (words < 1 << 48)]
    if not words.size:
        return set()
    mappings = [one for one in _mappings() if one.start > LOWEST_ADDRESS or one.file == "[heap]"]
    places = np.searchsorted(np.array([one[:2] for one in mappings], np.uint64).ravel(), words, side="right")
    if 10 * np.count_nonzero(places % 2) < words.size:  # some pairs of integers look like addresses by chance
        return set()
    return {mappings[at // 2].file.removeprefix("[heap]") for at in np.unique(places) if at % 2}
