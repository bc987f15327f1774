"""Describe the code that a job's tasks can reach.

A stored job applies although the program has been edited, unless the edit affects the code of its tasks. A job
therefore stores a digest of each function and class that its tasks reach, and lists the user's shared objects among its
input files.
"""

from __future__ import annotations

import os
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping
from types import CodeType

from taskgraph.core.protocol.job_facts import ReadCode
from taskgraph.core.system.file_use import mapped_files
from taskgraph.core.system.invocation import without_scratch
from taskgraph.core.system.origin import is_installed, is_of_installed_library, source_files
from taskgraph.state.digest import checksum
from taskgraph.state.globals import Globals

_OURS = os.path.dirname(os.path.dirname(os.path.realpath(__file__)))


def describe_code(reached: Globals, texts: Mapping[CodeType, str]) -> dict[str, ReadCode]:
    """Return a digest of each function and class by its name. `texts` stand for the code of some functions.

    Comments and line numbers do not count.
    """
    parts = defaultdict[tuple[str, str], set[str]](set)  # several lambdas have one name
    for code, names in reached.functions.items():
        parts[str(names.get("__name__")), code.co_qualname].add(texts.get(code) or ascii(_content(code)))
    for cls in reached.classes.values():  # the names of the methods count, since a new one may override a base's
        methods = sorted(name for name, one in vars(cls).items() if callable(one) or type(one) is property)
        parts[cls.__module__, cls.__qualname__].add(ascii(([base.__name__ for base in cls.__mro__], methods)))
    sources = dict(source_files({module for module, _ in parts}))
    return {
        f"{module}.{name}".removeprefix("__main__."): ReadCode(
            f"{checksum(ascii(sorted(content))):016x}", without_scratch(sources.get(module, ""))
        )
        for (module, name), content in parts.items()
    }


def _content(value: object) -> object:
    if isinstance(value, CodeType):
        names = value.co_names, value.co_varnames, value.co_freevars, value.co_argcount, value.co_kwonlyargcount
        return value.co_code, value.co_exceptiontable, names, list(map(_content, value.co_consts))
    return sorted(map(ascii, value)) if isinstance(value, frozenset) else value


def compiled_code() -> Iterator[str]:
    """Yield the user's shared objects that this process has loaded: by an import, by ctypes, or as a dependency.

    A shared object is the user's if it lies in a package or the directory of the program. Elsewhere, the user must own
    the file, and it must lie outside of any environment or cache. Libraries that the user has installed with a package
    manager, such as MPI, are recognized by the version number after their ``.so``.
    """
    here = os.path.realpath(os.path.dirname(sys.argv[0]) if sys.argv else ""), os.getcwd()
    environments = tuple(f"{os.path.realpath(one)}/" for one in ("/usr", "/lib", sys.prefix, sys.base_prefix, _OURS))
    for path in (path for path, modes in mapped_files().items() if "x" in modes and os.path.isfile(path)):
        if is_installed(path):
            is_own = not is_of_installed_library(path)
        elif path.startswith(environments) or os.path.basename(path).startswith(("mca_", "pmix_mca_")):
            is_own = False
        elif folder := next((one for one in here if path.startswith(f"{one}/")), None):
            is_own = "/." not in path.removeprefix(folder)
        else:
            is_cached = "/." in path or path.startswith((f"{tempfile.gettempdir()}/", "/dev/"))
            is_own = not is_cached and path.endswith(".so") and os.stat(path).st_uid == os.geteuid()
        if is_own:
            yield path
