"""Find the syntax tree of loaded code, and compute the digest by which stored jobs recognize that code.

The digest covers the tree without comments and positions, so it is the same in every version of Python. A file may have
been edited since it was loaded, or an import hook may have rewritten it. So a tree counts only if it compiles to the
loaded bytecode. Code without such a tree has the digest of its bytecode, which names the version of Python.

Checkpoints store these digests, so what is hashed must not change.
"""

from __future__ import annotations
import __future__

import ast
import linecache
import os
import re
import sys
import warnings
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import groupby
from types import CodeType
from typing import Any

import xxhash

from taskgraph.data_classes import NamedTuple

PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
_IN = " in Python "

_FUNCTIONS = ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda
_NAMES = {ast.Lambda: "<lambda>", ast.GeneratorExp: "<genexpr>"}
_IGNORED = frozenset({"kind", "type_comment", "type_ignores", "simple"})
"""The fields of nodes that have no effect."""
_FUTURE = __future__.annotations.compiler_flag
_HAS_STARS = 0x0C
"""The flags for ``*args`` and ``**kwargs``."""

_first_texts: dict[str, bytes] = {}


class Definition(NamedTuple):
    """A node of a syntax tree, and the code that this Python compiles from it. Do not change the node."""

    node: Any
    code: CodeType


def remember(path: str) -> None:
    """Keep the text of a source file, unless it is known. The user may edit it before its trees are needed."""
    if path not in _first_texts and path.endswith(".py"):
        with suppress(OSError), open(path, "rb") as file:
            _first_texts[path] = file.read()


def _texts(file: str) -> Iterator[bytes | str]:
    """Yield what a file has contained at first, and what it contains now."""
    remember(path := os.path.abspath(file))
    if path in _first_texts:
        yield _first_texts[path]
    try:
        with open(path, "rb") as stream:
            text: bytes | str = stream.read()
    except OSError:  # a cell of a notebook, or a module in an archive
        names = next((names for one, names in _module_files() if one == file), None)
        text = "".join(linecache.getlines(file, names))
    yield text


def _module_files() -> Iterator[tuple[str, dict[str, Any]]]:
    for module in list(sys.modules.values()):
        names = getattr(module, "__dict__", {})
        if isinstance(file := names.get("__file__"), str):
            yield file, names


@lru_cache(64)
def _parsed(text: bytes | str) -> ast.Module:
    with suppress(SyntaxError, ValueError, RecursionError), warnings.catch_warnings(action="ignore"):
        return ast.parse(text)
    return ast.Module([], [])


def tree_of_file(file: str) -> ast.Module:
    """Return the tree of a file's first text, whether or not that is what was loaded."""
    return _parsed(next(_texts(file)))


@lru_cache(64)
def _compiled(text: bytes | str, file: str, flags: int, is_cell: bool) -> dict[str, list[tuple[CodeType, ast.Module]]]:
    """Return all code of a text by its `plain_name`. A notebook compiles each statement of a cell by itself."""
    found, tree = defaultdict(list), _parsed(text)
    for unit in [ast.Module([statement], []) for statement in tree.body] if is_cell else [tree]:
        with suppress(SyntaxError, ValueError, RecursionError), warnings.catch_warnings(action="ignore"):
            todo = [compile(unit, file, "exec", flags, dont_inherit=True)]
            for code in todo:
                found[plain_name(code.co_qualname)].append((code, unit))
                todo += [one for one in code.co_consts if isinstance(one, CodeType)]
    return dict(found)


def _candidates(file: str, name: str, flags: int) -> Iterator[tuple[CodeType, ast.Module]]:
    for text in _texts(file):
        for is_cell in False, True:
            yield from _compiled(text, file, flags, is_cell).get(plain_name(name), ())


def plain_name(qualname: str) -> str:
    """Return a qualified name without comprehensions, which are functions only in Python 3.11."""
    return re.sub(r"<(list|set|dict)comp>\.", "", qualname) if "comp>" in qualname else qualname


def definition_of(code: CodeType) -> Definition | None:
    """Return the definition from which some code was compiled. None: no known source has it."""
    return _definition_of(code, code.co_filename, code.co_qualname)  # equal code may differ in these


@lru_cache(4096)
def _definition_of(code: CodeType, file: str, name: str) -> Definition | None:
    def candidates() -> Iterator[tuple[CodeType, ast.Module]]:
        return _candidates(file, name, code.co_flags & _FUTURE)

    found = next((one for one in candidates() if one[0] == code), None)
    if found is None:  # an edit elsewhere may have moved it
        bytecode = digest_of_bytecode(code)
        found = next((one for one in candidates() if digest_of_bytecode(one[0]) == bytecode), None)
    return found and _located(*found)


@lru_cache(64)
def _scopes(tree: ast.Module) -> dict[tuple[str, int], list[Any]]:
    """Return the nodes that are compiled to code of their own, by the name and the first line of that."""
    found = defaultdict[tuple[str, int], list[Any]](list)
    for node in ast.walk(tree):
        if isinstance(node, (*_FUNCTIONS, ast.ClassDef, ast.GeneratorExp)):
            line = min(one.lineno for one in (node, *getattr(node, "decorator_list", ())))
            found[getattr(node, "name", "") or _NAMES[type(node)], line].append(node)
    return dict(found)


def _located(code: CodeType, tree: ast.Module) -> Definition | None:
    nodes = [tree] if code.co_name == "<module>" else _scopes(tree).get((code.co_name, code.co_firstlineno), [])
    if len(nodes) > 1:  # on one line: take the innermost one whose body has an instruction of the code
        spans = [one for one in code.co_positions() if None not in one and (one[0], one[2]) != (one[1], one[3])]
        bodies = [(node.elt if isinstance(node, ast.GeneratorExp) else node.body, node) for node in reversed(nodes)]
        found = [node for body, node in bodies if any(_contains(body, *span) for span in spans)]
        nodes = found or [node for node in nodes if _is_compiled_to(node, code)]  # 3.12 does not locate a constant
    return Definition(nodes[0], code) if nodes else None


def _is_compiled_to(node: Any, code: CodeType) -> bool:
    with suppress(SyntaxError), warnings.catch_warnings(action="ignore"):
        constants = compile(ast.Expression(node), "", "eval", dont_inherit=True).co_consts
        return any(digest_of_bytecode(one) == digest_of_bytecode(code) for one in constants if type(one) is CodeType)
    return False


def _contains(node: Any, line: Any, end_line: Any, column: Any, end_column: Any) -> bool:
    start, end = (node.lineno, node.col_offset), (node.end_lineno, node.end_col_offset)
    return bool(start <= (line, column) and (end_line, end_column) <= end)


def digest_of_code(code: CodeType) -> str:
    """Return the digest of a function's code.

    It does not cover the function's name, decorators, default values or annotations, which are not part of the code.
    """
    return _digest_of_code(code, code.co_filename, code.co_qualname)


@lru_cache(4096)
def _digest_of_code(code: CodeType, file: str, name: str) -> str:
    found = definition_of(code)
    return digest_of_bytecode(code) if found is None else digest_of_tree(found.node, code.co_freevars)


def code_with(digest: str, file: str, name: str) -> CodeType | None:
    """Return the code with a digest and a qualified name as this Python compiles it. Its file may have moved."""
    others = (one for one, _ in _module_files() if os.path.basename(one) == os.path.basename(file))
    for path in () if python_of(digest) else dict.fromkeys([file, *others]):
        for found in (_located(*one) for one in _candidates(path, name, 0)):
            if found is not None and digest_of_tree(found.node, found.code.co_freevars) == digest:
                return found.code
    return None


def has_namesakes(code: CodeType) -> bool:
    """Return whether the source may have other code with the same qualified name, as lambdas often do."""
    found = _compiled(next(_texts(code.co_filename)), code.co_filename, code.co_flags & _FUTURE, False)
    return len(found.get(plain_name(code.co_qualname), ())) != 1


def digest_of_tree(node: ast.AST, free_variables: tuple[str, ...] = ()) -> str:
    """Return the digest of a tree, given the names in it that are variables of an enclosing function."""
    parts: list[object] = [node]
    if isinstance(node, _FUNCTIONS):
        given = node.args
        groups = given.posonlyargs, given.args, [given.vararg], given.kwonlyargs, [given.kwarg]
        parts = [type(node).__name__, [[one.arg for one in group if one] for group in groups], node.body]
    elif isinstance(node, ast.GeneratorExp):  # its first iterable is an argument
        first, *others = node.generators
        parts = [node.elt, first.target, first.ifs, first.is_async, others]
    words = _words([*parts, sorted(free_variables)], is_local=isinstance(node, _FUNCTIONS))
    return xxhash.xxh3_128_hexdigest(" ".join(words).encode())


def _words(root: object, *, is_local: bool) -> Iterator[str]:
    """Yield the words that describe a tree. This does not recurse, since a long sum is a deep tree."""
    todo = [(root, is_local)]
    while todo:
        one, is_local = todo.pop()
        if isinstance(one, ast.AST):
            if is_local and isinstance(one, ast.AnnAssign):  # a function does not evaluate the annotation
                one = ast.Assign([one.target], one.value or ast.Name("", ast.Del()))
            fields = _fields(one)
            yield f"{type(one).__name__}({','.join(fields)})"
            if sys.flags.optimize and (isinstance(one, ast.Assert) or fields.get("id") == "__debug__"):
                yield "-O"
            is_local = isinstance(one, _FUNCTIONS) or (is_local and not isinstance(one, ast.ClassDef))
            todo += [(part, is_local) for part in fields.values()]
        elif isinstance(one, list):
            yield f"[{len(one)}]"
            todo += [(part, is_local) for part in one]
        else:
            yield hex(one) if type(one) is int else ascii(one)


def _fields(node: ast.AST) -> dict[str, object]:
    """Return the fields of a node that are not empty. A field that a later Python adds is empty in older programs."""
    if isinstance(node, ast.JoinedStr):  # versions differ in how they split the texts between the values
        values = list[object]()
        for is_text, group in groupby(node.values, lambda one: isinstance(one, ast.Constant)):
            some: list[Any] = list(group)
            values += filter(None, ["".join(one.value for one in some)]) if is_text else some
        return {"values": values}
    found = {name: getattr(node, name, None) for name in sorted(node._fields) if name not in _IGNORED}
    return (
        found if isinstance(node, ast.Constant) else {name: one for name, one in found.items() if one or one is False}
    )


def digest_of_bytecode(code: CodeType, *, with_variables: bool = True) -> str:
    """Return a digest of code that does not depend on where it is written, but on the version of Python."""

    def content(value: object) -> object:
        if not isinstance(value, CodeType):
            return {"set": sorted(map(ascii, value))} if isinstance(value, frozenset) else value
        variables = (value.co_varnames, value.co_freevars, value.co_cellvars) if with_variables else ()
        signature = value.co_argcount, value.co_posonlyargcount, value.co_kwonlyargcount, value.co_flags & _HAS_STARS
        constants = list(map(content, value.co_consts))
        return [value.co_code, value.co_exceptiontable, value.co_names, variables, signature, constants]

    return xxhash.xxh3_128_hexdigest(ascii(content(code)).encode()) + _IN + PYTHON


def python_of(digest: str) -> str:
    """Return the version of Python that a digest is tied to. It is empty for that of a syntax tree."""
    return digest.partition(_IN)[2]


def is_edited(old: str, new: str) -> bool:
    """Return whether two digests show an edit. Those of the bytecode of two versions show nothing."""
    return old != new and not (python_of(old) and python_of(new) and python_of(old) != python_of(new))


def combined(digests: list[str]) -> str:
    """Return one digest for several, in any order. It is tied to this Python if any of them is."""
    digest = xxhash.xxh3_64_hexdigest(ascii(sorted(set(digests))).encode())
    return digest + _IN + PYTHON if any(map(python_of, digests)) else digest
