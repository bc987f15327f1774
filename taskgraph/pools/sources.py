"""Notice edits of the program's modules. A key cannot cover them all, since a call may import one by itself."""

from __future__ import annotations

import os
import re
import sys
import time
from contextlib import suppress
from importlib.machinery import PathFinder

import xxhash

from taskgraph.pools.messages import SourceDigests
from taskgraph.state.origin import is_of_program
from taskgraph.system.processes import Process, clock_of_machine

UNKNOWN = "unknown"
"""The digest of a module that may have run in another version than its file has. It matches no file."""


def own_modules() -> dict[str, str]:
    """Return the file of each imported module of the program, except for the script."""
    script = sys.modules.get("__main__")
    files = {name: getattr(one, "__dict__", {}).get("__file__") for name, one in sys.modules.copy().items()}
    return {
        name: file
        for name, file in files.items()
        if isinstance(file, str) and sys.modules.get(name) is not script and is_of_program(name)
        if not name.startswith("__editable__")  # the import hook of setuptools, which differs between installations
    }


class ImportWatch:
    """Finds the modules that the calls of this process have imported."""

    def __init__(self) -> None:
        age_s = clock_of_machine() - (Process.current().start + 1) / os.sysconf("SC_CLK_TCK")
        self._started_at = time.time() - age_s
        self._path = list(sys.path)
        self._count = 0
        self._seen: set[str] = set()
        self._before_call: set[str] = set()

    def begin_call(self) -> None:
        """Note the modules that a loaded call finds. Its key covers what it reads from the environment by these."""
        if len(sys.modules) != len(self._before_call):
            self._before_call = set(sys.modules)

    def news(self) -> SourceDigests:
        """Return the digests of new modules: by name if an import would find them, and otherwise by path."""
        if len(sys.modules) == self._count:
            return {}
        self._count = len(sys.modules)
        new = {name: file for name, file in own_modules().items() if name not in self._seen}
        self._seen.update(new)
        return {
            name if _find(name, self._path) == file else os.path.abspath(file): self._digest(name, file)
            for name, file in new.items()
        }

    def _digest(self, name: str, file: str) -> str:
        digest = _digest_of_file(file, with_environment=name not in self._before_call)
        with suppress(OSError):
            if digest and os.stat(file).st_mtime <= self._started_at:
                return digest
        return UNKNOWN


def edited(sources: SourceDigests) -> list[str]:
    """Return the modules that a new process would find with another content."""
    files = {name: name if os.path.isabs(name) else _find(name, sys.path) for name in sources}
    return sorted(name for name, file in files.items() if file is None or not _matches(file, sources[name]))


def _matches(file: str, digest: str) -> bool:
    return any(_digest_of_file(file, with_environment=choice) == digest for choice in (False, True))


def merge(known: SourceDigests, news: SourceDigests) -> None:
    """Add modules. One that has run in two versions becomes `UNKNOWN`."""
    for name, digest in news.items():
        known[name] = digest if known.get(name, digest) == digest else UNKNOWN


def _find(name: str, path: list[str]) -> str | None:
    """Return the file of a module without importing its packages."""
    origin = None
    for part in name.split("."):
        if (spec := PathFinder.find_spec(part, path)) is None:
            return None
        origin, path = spec.origin, list(spec.submodule_search_locations or ())
    return origin


def _digest_of_file(path: str, *, with_environment: bool) -> str | None:
    with suppress(OSError), open(path, "rb") as file:
        content = file.read()
        if re.search(rb"\b(argv|parse_args|parse_known_args)\b", content):  # its import may depend on the command line
            content += repr(sys.argv[1:]).encode()
        if with_environment and re.search(rb"\b(environ|getenv)\b", content):
            quoted = set(re.findall(rb"""["'](\w+)["']""", content))
            content += repr(sorted(item for item in os.environb.items() if item[0] in quoted)).encode()
        return xxhash.xxh3_128_hexdigest(content)
    return None
