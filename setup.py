"""Compile every ``.pyx`` in ``taskgraph/_native``; those that speak to MPI are linked against the one that is there.

The C files in the folders of `LIBRARIES` become plain libraries, which replace functions of other libraries.

Everything else is in ``pyproject.toml``. What needs an MPI happens when extensions are built, so that metadata and a
source distribution can be made on a machine without one.

``MPI_HEADERS=DIRECTORY`` builds for several MPIs: ``DIRECTORY/openmpi/include`` and ``DIRECTORY/mpich/include`` have
their headers. The modules that speak to MPI then go into a folder for each, and are linked against none.
"""

from __future__ import annotations

import copy
import json
import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

ROOT = Path(__file__).resolve().parent
sys.path.insert(0, str(ROOT / "buildsystem"))

from mpi import Mpi, NoMpi, find_mpi  # noqa: E402 - it is buildsystem/mpi.py

NATIVE = Path("taskgraph/_native")
LIBRARIES = {"libjournal": "journal", "libucx_recovery": "ucx", "libverbs_fork": "verbs"}
"""The plain libraries, and the folders of their sources."""
RECORD = "built_with.json"
ABIS = ("openmpi", "mpich")
NEWEST_PYTHON = (3, 15)
INTERNAL = ("generator_frames", "sets")
"""These read structures of CPython. A newer Python may not compile them, and taskgraph then refuses what needs them."""
SHARED = "taskgraph._native._cyutility"
"""Cython writes its runtime, such as that of memoryviews, into this module, and not into each of the others."""
LOOPING = ("blocks",)
"""These hash and copy all memory of a snapshot, and get -O3. Other C mostly calls Python, where -O2 is as fast."""
COLD = (
    "_cyutility", "aligned", "exit_guard", "generator_frames", "inbox", "interpreter", "lifelines", "long_values",
    "mapped_file", "packing", "sets", "thresholds",
)  # fmt: skip
"""These run rarely, or only pass a call on. They get -O1, which compiles in half the time of -O3."""
CORES = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else 1
MPI_DECLARATION = re.compile(
    r"""\bfrom\s+["']mpi\.h["']|^\s*(from\s+mpi4py\b.*\bcimport|cimport\s+mpi4py|from\s+\S+\.mpih\s+cimport)\b""",
    re.MULTILINE,
)
OWN_CIMPORT = re.compile(r"^from\s+(taskgraph\S+)\s+cimport\b", re.MULTILINE)
DIRECTIVES = {
    "language_level": 3,
    "boundscheck": False,
    "wraparound": False,
    "auto_pickle": False,
    "autotestdict": False,
    "freethreading_compatible": False,
}


def speaks_mpi(source: Path) -> bool:
    """Tell whether a module needs ``mpi.h``: it declares something of it, or cimports a ``.pxd`` that needs it."""
    pending, seen = {source, source.with_suffix(".pxd")}, set()
    while pending:
        seen.add(path := pending.pop())
        text = path.read_text(encoding="utf-8") if path.exists() else ""
        if MPI_DECLARATION.search(text):
            return True
        pending |= {ROOT / f"{name.replace('.', '/')}.pxd" for name in OWN_CIMPORT.findall(text)} - seen
    return False


class BuildNative(build_ext):
    """Translate and compile the modules, and leave beside them a record of the MPI they were compiled for."""

    of_abis: Sequence[list[Extension]] = ()

    def get_ext_filename(self, fullname: str) -> str:
        """Return the file of a module. A plain library is no module of one Python, and has a plain name."""
        is_plain = fullname.rpartition(".")[2] in LIBRARIES
        return f"{os.path.join(*fullname.split('.'))}.so" if is_plain else super().get_ext_filename(fullname)

    def run(self) -> None:
        """Complete the descriptions of the modules, build them, then write the record where they went."""
        with_mpi = [module for module in self.extensions if speaks_mpi(ROOT / module.sources[0])]
        if headers := os.environ.get("MPI_HEADERS"):
            self._build_for_each_abi(with_mpi, Path(headers))
            return
        mpi = _mpi_or_exit() if with_mpi else None
        places = [Path(self.build_lib) / NATIVE, *([ROOT / NATIVE] if self.inplace else [])]
        _add_numpy(self.extensions)
        if mpi is not None:
            _add_mpi(with_mpi, mpi)
            # Objects of another MPI look up to date by their time.
            self.force = self.force or any(_recorded(place) not in (None, mpi.record()) for place in places)
        self.parallel = self.parallel or CORES
        _translate(self.extensions, force=bool(self.force))
        super().run()
        for place in places:
            if mpi is not None and place.is_dir():
                (place / RECORD).write_text(mpi.record(), encoding="utf-8")

    def _build_for_each_abi(self, with_mpi: list[Extension], headers: Path) -> None:
        for abi in ABIS:
            if not (headers / abi / "include/mpi.h").exists():
                sys.exit(f"error: MPI_HEADERS={headers} has no {abi}/include/mpi.h: use 'make wheels', or unset it")
        _add_numpy(self.extensions)
        _translate(self.extensions, force=bool(self.force))
        self.parallel = self.parallel or CORES
        self.extensions = [module for module in self.extensions if module not in with_mpi]
        self.of_abis = [[_for_abi(module, abi, headers) for module in with_mpi] for abi in ABIS]
        super().run()
        (Path(self.build_lib) / NATIVE / RECORD).write_text(json.dumps({"abis": ABIS}) + "\n", encoding="utf-8")

    def build_extensions(self) -> None:
        """Compile the modules, and those of one ABI after those of another: they share their object files."""
        super().build_extensions()
        for modules in self.of_abis:
            others, self.extensions = self.extensions, modules
            super().build_extensions()
            self.extensions += others


def _for_abi(module: Extension, abi: str, headers: Path) -> Extension:
    made = copy.deepcopy(module)
    package, _, name = module.name.rpartition(".")
    made.name = f"{package}.{abi}.{name}"
    made.include_dirs.append(str(headers / abi / "include"))
    return made


def _mpi_or_exit() -> Mpi:
    try:
        return find_mpi()
    except NoMpi as problem:
        sys.exit(f"error: {problem}")


def _add_numpy(modules: list[Extension]) -> None:
    import numpy as np

    for module in modules:
        module.include_dirs.append(np.get_include())
        module.define_macros.append(("NPY_NO_DEPRECATED_API", "NPY_2_0_API_VERSION"))
        module.define_macros.append(("NPY_TARGET_VERSION", "NPY_2_0_API_VERSION"))  # NumPy 2.0 hides newer functions
        # A pointer of the wrong kind is what a wrong declaration in Cython looks like in C.
        module.extra_compile_args.append("-Werror=incompatible-pointer-types")
        if "-O" not in os.environ.get("CFLAGS", ""):
            module.extra_compile_args.append(_optimization(module.name.rpartition(".")[2]))


def _optimization(name: str) -> str:
    if name in LOOPING:
        return "-O3"
    return "-O1" if name in COLD else "-O2"


def _add_mpi(modules: list[Extension], mpi: Mpi) -> None:
    for module in modules:
        module.include_dirs += mpi.include_dirs
        module.library_dirs += mpi.library_dirs
        module.libraries += mpi.libraries
        module.extra_compile_args += mpi.compile_args


def _translate(modules: list[Extension], force: bool) -> None:
    """Run Cython. The objects stay the ones that setuptools has prepared; only their sources become C."""
    from Cython.Build import cythonize

    modules = [module for module in modules if module.sources[0].endswith(".pyx") or module.name == SHARED]
    translated = cythonize(
        modules,
        nthreads=CORES if CORES > 1 else 0,
        compiler_directives=DIRECTIVES,
        shared_utility_qualified_name=SHARED,
        force=force,
    )
    for module, made in zip(modules, translated, strict=True):
        module.sources = made.sources


def _recorded(place: Path) -> str | None:
    record = place / RECORD
    return record.read_text(encoding="utf-8") if record.exists() else None


def _module(source: Path) -> Extension:
    optional = source.stem in INTERNAL and sys.version_info[:2] > NEWEST_PYTHON
    path = source.relative_to(ROOT)
    return Extension(".".join(path.with_suffix("").parts), [str(path)], optional=optional)


def _shared() -> Extension:
    return Extension(SHARED, [f"{SHARED.replace('.', '/')}.c"])


def _library(library: str) -> Extension:
    files = [str(path.relative_to(ROOT)) for path in sorted((ROOT / NATIVE / LIBRARIES[library]).iterdir())]
    sources, headers = ([file for file in files if file.endswith(suffix)] for suffix in (".c", ".h"))
    name, flags = f"taskgraph._native.{library}", ["-Wl,-Bsymbolic"]  # of two copies in a process, each calls itself
    return Extension(name, sources, depends=headers, libraries=["dl", "pthread"], extra_link_args=flags)


if __name__ == "__main__":  # Cython's worker processes import this file
    setup(
        ext_modules=[*map(_module, sorted((ROOT / NATIVE).rglob("*.pyx"))), _shared(), *map(_library, LIBRARIES)],
        cmdclass={"build_ext": BuildNative},
    )
