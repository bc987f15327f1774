"""Tell whether a library is still the build that a job has used, without importing it.

A version is not enough: people install their own packages again and again under the same one. The file ``RECORD`` of a
distribution has a hash of each file that was installed.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Container
from contextlib import suppress
from functools import cache
from importlib.machinery import PathFinder

import xxhash

from taskgraph.core.system.fingerprints import digest_of_file
from taskgraph.core.system.invocation import with_scratch, without_scratch
from taskgraph.core.system.origin import distributions_in, is_of_program, own_work


def imported_libraries(known: Container[str] = ()) -> dict[str, tuple[str, str]]:
    """Return the main file and the build of each library that has been imported, apart from the known ones."""
    found = {}
    for name in list(sys.modules):
        is_public = name.isidentifier() and name[0] != "_" and name not in sys.stdlib_module_names
        if is_public and name not in known and (file := _file_in_use(name)) and not is_of_program(name):
            found[name] = without_scratch(file), _build(file)
    return found


def has_build(name: str, file: str, build: str) -> bool:
    """Return whether the library that an import would find has a build, or else the one at its old place."""
    with own_work():
        now = _file_in_use(name) or getattr(PathFinder.find_spec(name), "origin", None)
    return _build(now or with_scratch(file)) == build


def _file_in_use(name: str) -> str:
    names = getattr(sys.modules.get(name), "__dict__", {})
    return str(names.get("__file__") or "") if names.get("__name__") == name else ""


@cache
def _build(file: str) -> str:
    site, entry = os.path.split(file.removesuffix("/__init__.py"))
    own_rows = re.compile(rb"\n%s[/,][^\n]*sha256=[\w-]+" % re.escape(os.fsencode(entry)))
    prefix = f"{entry.partition('.')[0].lower()}-"  # most distributions are named after their package
    for distribution in sorted(_distributions(site), key=lambda name: not name.lower().startswith(prefix)):
        with suppress(OSError), open(f"{site}/{distribution}/RECORD", "rb") as record:
            if rows := [row for row in own_rows.findall(b"\n" + record.read()) if b".pyc," not in row]:
                return xxhash.xxh3_64_hexdigest(b"".join(sorted(rows)))
    return digest_of_file(file)


@cache
def _distributions(site: str) -> list[str]:
    with suppress(OSError):
        return sorted(distributions_in(site))
    return []
