"""Find out which files a call reads, and whether they are still the same when its record could answer a later call."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Container, Iterator, Mapping
from contextlib import contextmanager
from types import CodeType

from taskgraph.core.system.file_use import FILE_USE, Accesses, names_in
from taskgraph.core.system.fingerprints import ABSENT, MOST_HASHED, fingerprints_of, is_unchanged, stamp_of
from taskgraph.core.system.invocation import digest, with_scratch, without_scratch
from taskgraph.core.system.origin import is_installed, own_work
from taskgraph.core.system.volatile import is_credential_file
from taskgraph.pools.sources import own_modules
from taskgraph.state.cpython.names import globals_assigned

_LISTING = "list "
"""Precedes a pattern of names that a call has listed, in place of a path."""


class ReadFiles:
    """The files that the calls of one process read.

    Attributes
    ----------
    inputs, outputs
        The fingerprint of each file that the last call has read, by path, and the files that it has written.
    """

    def __init__(self) -> None:
        self.inputs: dict[str, str] = {}
        self.outputs: list[str] = []
        self._lasting: dict[str, str] = {}  # what the process may have kept in memory, so that no later call opens it

    @contextmanager
    def watching(self, *, is_lasting: bool = False) -> Iterator[None]:
        """Return the context of one call, or that of the initializer."""
        outer, accesses = FILE_USE.current, Accesses()
        FILE_USE.current = accesses
        try:
            yield
        finally:
            FILE_USE.current, self.inputs, self.outputs = outer, self._lasting, []
            if accesses.read or accesses.written or accesses.listed:
                with own_work():
                    self._note(accesses, is_lasting=is_lasting)
                outer.add(accesses)

    def _note(self, accesses: Accesses, *, is_lasting: bool) -> None:
        read = {path: caller for path, (_, caller) in accesses.inputs().items() if not is_credential_file(path)}
        found = dict.fromkeys(read, ABSENT) | fingerprints_of(read, MOST_HASHED)
        found |= {_LISTING + one: digest(names_in(one)) for one in accesses.listed if not is_installed(one)}
        kept = (
            found if is_lasting else [path for path, caller in read.items() if any(map(_remembers, caller.functions))]
        )
        self._lasting = self._lasting | {without_scratch(path): found[path] for path in kept}
        self.inputs = self._lasting | {without_scratch(path): one for path, one in found.items()}
        self.outputs = [path for path in accesses.written if stamp_of(path)]


def _remembers(code: CodeType) -> bool:
    """Return whether a function of one of the program's modules may keep what it reads for later calls."""
    modules = (vars(sys.modules[name]) for name in own_modules())
    names = next((one for one in modules if one.get("__file__") == code.co_filename), None)
    if names is None:
        return False
    caches = (names.get(name) for name in code.co_names)
    is_cached = hasattr(names.get(code.co_name), "cache_info") or any(type(one) is dict for one in caches)
    return code.co_name == "<module>" or is_cached or bool(globals_assigned(code))


def relative_to(directory: str, inputs: Mapping[str, str]) -> dict[str, str]:
    """Return `ReadFiles.inputs` for a record, so that a copy of the working directory compares its own files."""
    start = re.compile(f"^({_LISTING})?{re.escape(directory)}/")
    return {start.sub(r"\1./", path): fingerprint for path, fingerprint in inputs.items()}


def changed_file(directory: str, inputs: Mapping[str, str], outputs: Container[str]) -> str | None:
    """Return one of the `inputs` of a record that has changed since, unless it is among the `outputs` of calls."""
    with own_work():
        for stored, fingerprint in inputs.items():
            path = os.path.normpath(os.path.join(directory, with_scratch(stored.removeprefix(_LISTING))))
            if stored.startswith(_LISTING):
                folder, names = path.rpartition("/")[0], names_in(path)
                is_same = digest(names) == fingerprint or any(f"{folder}/{name}" in outputs for name in names)
            else:
                is_same = path in outputs or is_unchanged(path, fingerprint, is_copy=stored.startswith("$"))
            if not is_same:
                return path
    return None
