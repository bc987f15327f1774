"""Notice changes of the code that calls have run with. A key cannot cover it all, since a call may import by itself.

`SourceDigests` has three kinds of entry:

- a module of the program, by name or by path: digests of its syntax tree and of the settings that it may read;
- `PACKAGE` and the name of an installed package: the version of its distribution;
- ``$`` and the variable with a batch job's temporary directory: its path, if calls have left results there.
"""

from __future__ import annotations

import ast
import os
import re
import sys
import time
import warnings
from collections.abc import Mapping
from contextlib import suppress
from importlib.machinery import PathFinder
from pathlib import Path

import xxhash

from taskgraph.core.system.file_clock import latest
from taskgraph.core.system.invocation import temporary_directories, without_scratch
from taskgraph.core.system.origin import distributions_in, name_and_version, possible_modules, source_files
from taskgraph.core.system.processes import Process
from taskgraph.core.tasks.syntax import digest_of_tree
from taskgraph.data_classes import NamedTuple
from taskgraph.pools.messages import SourceDigests

UNKNOWN = "unknown"
"""The digest of a module that may have run in another version than its file has. It matches no file."""

PACKAGE = "the package "


def own_modules() -> dict[str, str]:
    """Return the file of each imported module of the program, except for the script."""
    script = sys.modules.get("__main__")
    modules = possible_modules().items()
    return dict(source_files(name for name, one in modules if one is not script and _has_file(one)))


def _has_file(module: object) -> bool:
    return "__file__" in getattr(module, "__dict__", ())  # a lazy module would import something to answer `getattr`


class ImportWatch:
    """Finds the modules that the calls of this process have imported."""

    def __init__(self) -> None:
        self._looked_at = time.time() - Process.current().age_s()
        self._path, self._environ = list(map(os.path.abspath, sys.path)), dict(os.environb)
        self._count = 0
        self._seen: set[str] = set()
        self._packages = _top_level_modules()
        self._before_call: set[str] = set()

    def begin_call(self) -> None:
        """Note the modules that a loaded call finds. Its key covers what it reads from the environment by these."""
        if len(sys.modules) != len(self._before_call):
            self._before_call = set(sys.modules)

    def news(self) -> SourceDigests:
        """Return the new modules and packages. The versions of packages are left to the dealer, to be read once."""
        since, self._looked_at = self._looked_at, time.time()
        if len(sys.modules) == self._count:
            return {}
        self._count = len(sys.modules)
        new = {name: file for name, file in own_modules().items() if name not in self._seen}
        self._seen.update(new)
        packages = _top_level_modules() - self._packages - self._seen
        self._packages |= packages
        return {PACKAGE + name: "" for name in packages} | {
            name if _find(name, self._path) == file else file: self._digest(name, file, since)
            for name, file in new.items()
        }

    def _digest(self, name: str, file: str, imported_after: float) -> str:
        with suppress(OSError):
            content = Path(file).read_bytes()
            if latest(os.stat(file).st_mtime_ns) / 1e9 <= imported_after:
                return _digest_of(content, None if name in self._before_call else self._environ)
        return UNKNOWN


def _top_level_modules() -> set[str]:
    return {name for name in sys.modules.copy() if "." not in name} - sys.stdlib_module_names


def compare(sources: SourceDigests) -> tuple[SourceDigests, list[str]]:
    """Return the sources as a new process would find them, and a phrase for each that has changed."""
    current, changes = {}, []
    for name, old in sorted(sources.items()):
        if name.startswith(PACKAGE):
            new = version_of(name.removeprefix(PACKAGE))
            change = f"has version {new} and had {old}" if new and old and new != old else ""
            new = new or old
        elif name.startswith("$"):
            new = old if temporary_directories(os.environ).get(name[1:]) == old else ""
            change = "" if new else "is another directory, and calls have left results in the old one"
        else:
            new, change = _compare_module(name, old)
        if new:
            current[name] = new
        if change:
            changes.append(f"{name} {change}")
    return current, changes


def _compare_module(name: str, old: str) -> tuple[str, str]:
    try:
        content = Path(name if os.path.isabs(name) else _find(name, sys.path) or "").read_bytes()
    except OSError:
        return "", "cannot be found"
    tree, released, _ = _parse(content)
    old = old.replace(released, tree)
    for environ in None, os.environb:
        new = _digest_of(content, environ)
        if old == new or (" " not in old and old == _digest_in_format_1(content, environ)):
            return new, ""
    if _tree_in(old) == _tree_in(new):
        return new, "reads a command line or an environment variable that has changed"
    return new, "was edited"


def merge(known: SourceDigests, name: str, digest: str) -> bool:
    """Add a source. Return False if it has surely run in two versions, in which case it becomes `UNKNOWN`."""
    if name.startswith(PACKAGE):
        if name not in known:
            known[name] = version_of(name.removeprefix(PACKAGE))
        return True
    old = known.setdefault(name, digest)
    if _tree_in(old) == _tree_in(digest):
        known[name] = max(old, digest, key=len)  # the one that covers the environment
        return True
    known[name] = UNKNOWN
    return UNKNOWN in (old, digest)


def version_of(package: str) -> str:
    """Return the version of the distribution of a package without importing it, or "" if there is none."""
    if package == "taskgraph" or package in sys.stdlib_module_names or not (file := _find(package, sys.path)):
        return ""
    entry = Path(file.removesuffix("/__init__.py"))
    distributions = {}
    with suppress(OSError):
        distributions = {one: name_and_version(one) for one in sorted(distributions_in(str(entry.parent)))}
    for name, version in distributions.values():
        if name == package.lower():
            return version
    row = os.fsencode(f"\n{os.path.relpath(file, entry.parent)},")
    for folder, (_, version) in distributions.items():  # `importlib.metadata` takes seconds to parse these lists
        with suppress(OSError):
            if row in b"\n" + (entry.parent / folder / "RECORD").read_bytes():
                return version
    return ""


def _find(name: str, path: list[str]) -> str | None:
    """Return the file of a module without importing its packages."""
    origin = None
    for part in name.split("."):
        if (spec := PathFinder.find_spec(part, path)) is None:
            return None
        origin, path = spec.origin, list(spec.submodule_search_locations or ())
    return origin


class _Reads(NamedTuple):
    """Whether some code may read the command line, and which environment variables. None: it reads none."""

    arguments: bool
    variables: frozenset[bytes] | None

    @classmethod
    def of(cls, code: bytes) -> _Reads:
        has_variables = re.search(rb"\b(environ|getenv)\b", code)
        return cls(
            bool(re.search(rb"\b(argv|parse_args|parse_known_args)\b", code)),
            frozenset(re.findall(rb"""["'](\w+)["']""", code)) if has_variables else None,
        )

    def settings(self, environ: Mapping[bytes, bytes] | None) -> str:
        """Return the values of what the code may read."""
        settings = repr(sys.argv[1:]) if self.arguments else ""
        if environ is not None and self.variables is not None:
            settings += repr(sorted(item for item in environ.items() if item[0] in self.variables))
        return settings


_parsed: dict[int, tuple[str, str, _Reads]] = {}
"""By the digest of a file's content. Parsing a large program takes seconds, and each pool looks at all of it."""


def _parse(content: bytes) -> tuple[str, str, _Reads]:
    """Return the digest of a module's syntax tree, the one that earlier releases have stored, and what it reads."""
    if (key := xxhash.xxh3_128_intdigest(content)) not in _parsed:
        text, digest = content, xxhash.xxh3_128_hexdigest(content)  # a compiled module counts by its bytes
        with suppress(SyntaxError, ValueError, RecursionError), warnings.catch_warnings(action="ignore"):
            text, digest = ast.dump(tree := ast.parse(content)).encode(), digest_of_tree(tree)
        _parsed[key] = digest, xxhash.xxh3_128_hexdigest(text), _Reads.of(text)
    return _parsed[key]


def _digest_of(content: bytes, environ: Mapping[bytes, bytes] | None) -> str:
    tree, _, reads = _parse(content)
    digest = f"{tree} {xxhash.xxh3_64_hexdigest(reads.settings(None).encode())}"
    if environ is not None:
        digest += f" {xxhash.xxh3_64_hexdigest(without_scratch(reads.settings(environ)).encode())}"
    return digest


def _digest_in_format_1(content: bytes, environ: Mapping[bytes, bytes] | None) -> str:
    return xxhash.xxh3_128_hexdigest(content + _Reads.of(content).settings(environ).encode())


def _tree_in(digest: str) -> str:
    return digest.partition(" ")[0]
