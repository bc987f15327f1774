"""Describe the code that a job's tasks can reach, with a digest of each function and class.

A stored job applies although the program has been edited, unless the edit affects that code. The digests are those of
syntax trees, so they also hold under another Python. `translated` deals with the stored ones that do not.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from types import CodeType

from taskgraph.core.protocol.job_facts import FOREIGN, LIBRARY, JobFacts, ReadCode, ReadValue
from taskgraph.core.system.file_use import FILE_USE
from taskgraph.core.system.invocation import without_scratch
from taskgraph.core.system.origin import is_library, is_of_program, source_files
from taskgraph.core.tasks import syntax
from taskgraph.old_paths import bases_in_digests
from taskgraph.state.finding.digest import checksum
from taskgraph.state.inputs.read_values import GENERATED, ValueReader, digest_of_repr
from taskgraph.state.source import released_digests
from taskgraph.state.source.classes import written_attributes

RULES = "3"
"""The version of the digests in `JobFacts`. Version 2 differs only in those of code, which were of its bytecode."""


def _reached(reader: ValueReader) -> Iterator[tuple[str, str, CodeType | type]]:
    """Yield the module, the full name, and the code or class of all that has been reached. Lambdas share a name."""
    found: list[tuple[str, str, CodeType | type]]
    found = [(str(names.get("__name__")), code.co_qualname, code) for code, names in reader.reached.functions.items()]
    for module, name, one in (
        *found,
        *((cls.__module__, cls.__qualname__, cls) for cls in reader.reached.classes.values()),
    ):
        yield module, f"{module}.{name}".removeprefix("__main__."), one


def describe_code(reader: ValueReader) -> dict[str, ReadCode]:
    """Return a digest of each function and class by its name. Comments and line numbers do not count."""
    digests, modules = defaultdict[str, list[str]](list), {}
    for module, name, one in _reached(reader):
        is_wrapper = isinstance(one, CodeType) and not is_of_program(module) and is_library(one.co_filename)
        if not is_wrapper or module not in ("dataclasses", "reprlib"):  # one or the other wraps a data class's `repr`
            digests[name := syntax.plain_name(name)] += [name] if is_wrapper else _digests_of(one, reader)
            modules[name] = LIBRARY if is_wrapper else module
    sources = {module: without_scratch(path) for module, path in source_files(set(modules.values()))}
    sources[LIBRARY] = LIBRARY
    return {name: ReadCode(syntax.combined(digests[name]), sources.get(modules[name], "")) for name in digests}


def _digests_of(value: CodeType | type, reader: ValueReader) -> list[str]:
    if isinstance(value, type):  # the names of the methods count, since a new one may override a base's
        methods = [name for name, one in written_attributes(value).items() if callable(one) or type(one) is property]
        return [ascii((bases_in_digests(value), sorted(methods)))]
    if (tree := reader.counts.trees.get(value)) is None:
        return [syntax.digest_of_code(value)]
    around = [syntax.digest_of_code(reader.holder)] if reader.holder and value is reader.loop else []
    return [syntax.digest_of_tree(tree, value.co_freevars), *around]


def describe_as_released(reader: ValueReader) -> dict[str, str]:
    """Return the digests that an earlier release would have stored under this Python."""
    texts = defaultdict[str, set[str]](set)
    for _, name, one in _reached(reader):
        tree = reader.counts.trees.get(one) if isinstance(one, CodeType) else None
        texts[name].add(released_digests.of_reached(tree if isinstance(tree, ast.FunctionDef | ast.Lambda) else one))
    return {name: f"{checksum(ascii(sorted(content))):016x}" for name, content in texts.items()}


def translated(stored: JobFacts, reader: ValueReader) -> JobFacts:
    """Return stored facts with the current digests for unchanged code, and with `FOREIGN` where that is not known."""
    is_foreign = stored.python not in ("", syntax.PYTHON)
    if stored.rules == RULES:
        code = {
            name: ReadCode(FOREIGN, "") if is_foreign and syntax.python_of(one.digest) else one
            for name, one in stored.code.items()
        }
        unknown = [path for path, one in reader.code_at.items() if path.startswith(GENERATED) or _has_no_source(one)]
        values = dict(stored.values)
    else:
        code = dict(_released_code(stored.code, reader, is_foreign=is_foreign))
        unknown = [path for path, one in reader.code_at.items() if not _is_as_released(path, one, stored.values)]
        if stored.python != syntax.PYTHON and _has_one_lambda(stored, reader):  # `code` tells whether it is edited
            unknown = [path for path in unknown if path.startswith(GENERATED)]
        values = {name: one for name, one in stored.values.items() if name.removesuffix(_SETS) not in reader.code_at}
        for path in reader.code_at.keys() & stored.values.keys():
            values[path] = stored.values[path] if path in unknown else reader.values[path]
    if is_foreign:
        values |= {path: ReadValue(FOREIGN, FOREIGN, True) for path in unknown if path in values}
        # The constructor of a named tuple follows from its fields, which are among the values.
        values |= {path: reader.values[path] for path in unknown if reader.code_at[path].co_names == ("_tuple_new",)}
    version = RULES + stored.version[1:] if stored.rules == "2" else stored.version
    return replace(stored, version=version, code=code, values=values)


def _has_one_lambda(stored: JobFacts, reader: ValueReader) -> bool:
    """Return whether both jobs reach a single lambda, such as their task builder, and its name identifies it."""
    own = {name: one for _, name, one in _reached(reader) if name.endswith("<lambda>") and isinstance(one, CodeType)}
    codes = {one for path, one in reader.code_at.items() if not path.startswith(GENERATED)}
    is_one = len(own) == 1 and codes == set(own.values()) and not any(map(syntax.has_namesakes, codes))
    if not stored.code:  # an early release: only the same source with no other lambda will do
        sources = FILE_USE.sources().values()
        count = sum(isinstance(one, ast.Lambda) for path, _ in sources for one in ast.walk(syntax.tree_of_file(path)))
        return is_one and count == 1 and {one for _, one in sources} >= set(stored.sources.values())
    return is_one and [name for name in stored.code if name.endswith("<lambda>")] == list(own)


def _has_no_source(code: CodeType) -> bool:
    return syntax.definition_of(code) is None


def _released_code(
    stored: Mapping[str, ReadCode], reader: ValueReader, *, is_foreign: bool
) -> Iterable[tuple[str, ReadCode]]:
    now, released = describe_code(reader), describe_as_released(reader)
    edited = {syntax.plain_name(name) for name, old in stored.items() if released.get(name) != old.digest}
    for name, old in stored.items():
        if (new := now.get(name := syntax.plain_name(name))) is None:
            yield name, old
        elif name not in edited or new.source == LIBRARY or new.digest == old.digest:
            yield name, old._replace(digest=new.digest)
        else:
            yield name, ReadCode(FOREIGN, "" if syntax.python_of(new.digest) else old.source) if is_foreign else old


_SETS = ".__code__"
"""Earlier releases have the set literals of a lambda under its path with this suffix."""


def _is_as_released(path: str, code: CodeType, stored: Mapping[str, ReadValue]) -> bool:
    expected = {path: released_digests.of_lambda(code), path + _SETS: released_digests.sets_in(code)}
    if path.startswith(GENERATED):
        expected = {path: digest_of_repr(released_digests.of_generated(code))}
    return all(stored[name].exact == digest_of_repr(one) for name, one in expected.items() if name in stored)
