"""Find the static variables of the program's own compiled code: C statics, and Fortran's modules, COMMON and SAVE.

The variables are found in the ELF symbol tables of the loaded shared objects. These give a variable's address and size,
but not its type, so each variable is treated as raw bytes. A pointer can thus be swapped between the tasks of a
process, but cannot be saved, because it means nothing in another process. `pointed_at` guesses whether a variable holds
pointers.
"""

from __future__ import annotations

import ctypes
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.core.system.memory_maps import MemoryMap, memory_maps
from taskgraph.core.system.origin import is_library, own_work
from taskgraph.data_classes import NamedTuple
from taskgraph.state.objects.kinds import LOWEST_ADDRESS

_GENERATED_NAMES = re.compile(
    r"completed\.|__dso_|DW\.|\.gomp|__gcov|_ZStL8__ioinit"  # C compilers
    r"|_Z(GV)?(Z*NK?(8pybind11|8nanobind|St|9__gnu_cxx|10__cxxabi)|Z\d+PyInit_|L?\d+(pybind11|nanobind)_)"  # C++
    r"|_?Py[A-Z_]|_?npy_|_?f2py_|_active_cb_|doc_f2py|capi_kwlist|moduledef|_cffi_|(_ZL\d+)?_?([Ss]wig|SWIG)"
    r"|(_ZZ?L\d+)?(__[Pp]yx(?!_v_)|__pyx_v_\w+View)|(generic|strided|indirect|(indirect_)?contiguous)$"  # Cython
)
"""Matches the names of variables that compilers and wrapper generators add. They are not the program's state."""

_INSTALLED = re.compile(r"^/(usr|opt|memfd)|/lib(64|exec)?/|\.libs/|/\.cache/(?!torch_extensions)")  # wheels have .libs
_OF_MPI = re.compile("libmpi|libopen-|libpmix|libuc[mpst]|libfabric|mca_")
_OURS = str(Path(__file__).resolve().parents[4])
_DELETED = " (deleted)"


def _mappings(containing: str = "") -> list[MemoryMap]:
    with own_work():
        return memory_maps(containing)


def own_files() -> dict[str, int]:
    """Return the path and base address of each loaded shared object that is the program's own, and not installed."""
    files = {one.file: one.start for one in reversed(_mappings(".so"))}
    shared = (file for file in sorted(files) if re.search(r"\.so(\.\d+)*$", file.removesuffix(_DELETED)))
    return {file: files[file] for file in shared if _is_own(file)}


@cache
def _is_own(file: str) -> bool:
    """Guess from its path whether a shared object is the program's own, and not part of taskgraph, MPI or a library."""
    if file.startswith((f"{_OURS}/", f"{sys.prefix}/lib", f"{sys.base_prefix}/lib")) or is_library(file):
        return False
    name = os.path.basename(file)
    if _OF_MPI.match(name) or name in os.environ.get("LD_PRELOAD", ""):
        return False
    script = Path(sys.argv[0]).resolve()
    for project in script.parents[:2] if script.parent.name != "bin" else ():
        if len(project.parts) > 2 and project != Path.home() and file.startswith(f"{project}/"):
            return not _INSTALLED.search(re.sub(r"^/(build/)?lib/", "/", file.removeprefix(str(project))))
    return not _INSTALLED.search(file)


class Symbols(NamedTuple):
    """The information in the symbol tables of a shared object.

    Attributes
    ----------
    variables
        The name of each writable variable, and a view of its memory. The memory is None if it cannot be located, as for
        a thread-local variable. If the file is stripped or unreadable, an entry with a description instead of a name
        stands for the unknown variables.
    imported
        The names of the functions and variables that the file needs from other shared objects.
    """

    variables: list[tuple[str, NDArray[np.uint8] | None]]
    imported: list[str]


def symbols_of(file: str, address: int) -> Symbols:
    """Read the symbol tables of the shared object `file`, whose base address in this process is `address`."""
    with suppress(OSError), _opened(file) as elf:
        exported, whole = elf.get_section_by_name(".dynsym"), elf.get_section_by_name(".symtab")
        found = Symbols([], [one.name for one in exported.iter_symbols() if one["st_shndx"] == "SHN_UNDEF"])
        if whole is None:
            found.variables.append(("what strip has made nameless", None))
        writable = {elf.get_section_index(name) for name in (".data", ".bss", ".ldata", ".lbss")}
        module = os.path.basename(file).partition(".")[0]
        for one in (whole or exported).iter_symbols():
            if (
                not one["st_size"]
                or _GENERATED_NAMES.match(one.name)
                or one.name in (f"{module}_error", f"{module}_module")
            ):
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
    """Return the names of the mapped files into which the bytes of a variable seem to point.

    The empty name stands for allocated memory, that is, the heap or an anonymous mapping.
    """
    words = memory[: memory.size // 8 * 8].view(np.uint64)
    # Some builds of Python are loaded at a low address, and have their heap there too. Low addresses resemble ordinary
    # integers, so they count only in a small variable, and only with the alignment of `malloc`.
    may_be_low = (id(None) < LOWEST_ADDRESS) & (words.size <= 64) & (words % 16 == 0)
    words = words[((words > 1 << 46) | (may_be_low & (words > 1 << 22))) & (words < 1 << 48)]
    if not words.size:
        return set()
    mappings = [one for one in _mappings() if one.start > LOWEST_ADDRESS or one.file == "[heap]"]
    places = np.searchsorted(np.array([one[:2] for one in mappings], np.uint64).ravel(), words, side="right")
    # An odd index means that the word lies inside a mapping. A pair of 32-bit integers may look like such an address by
    # chance, so at least a tenth of the candidates must lie inside mappings.
    if 10 * np.count_nonzero(places % 2) < words.size:
        return set()
    return {mappings[at // 2].file.removeprefix("[heap]") for at in np.unique(places) if at % 2}
