"""The digests of bytecode that releases up to 2799431c have stored, in place of `taskgraph.core.tasks.syntax`.

They are computed only to be compared with stored ones, and match only under the Python that has written those.
"""

from __future__ import annotations

import ast
import sys
from functools import lru_cache
from types import CodeType
from typing import Any

import xxhash

from taskgraph.old_paths import bases_in_digests
from taskgraph.state.cpython.flow import code_within


def sets_in(code: CodeType) -> list[list[str]]:
    """Return the set literals of a function, sorted. Most of these digests omit them, so they were stored beside."""
    constants = (value for one in (code, *code_within(code)) for value in one.co_consts)
    return [sorted(map(ascii, value)) for value in constants if isinstance(value, frozenset)]


def _plain_constants(code: CodeType) -> list[object]:
    return [value for value in code.co_consts if not isinstance(value, CodeType | frozenset)]


def of_function(code: CodeType) -> str:
    """Return the digest in the origin of a loop, and in the fingerprints of a trainer."""
    codes = code, *code_within(code)
    return xxhash.xxh3_128_hexdigest(
        b"".join(c.co_code + ascii((_plain_constants(c), c.co_names)).encode() for c in codes)
    )


def numbers_in(code: CodeType) -> list[Any]:
    """Return the numbers by which a trainer has described a function."""
    return [one for one in code.co_consts if isinstance(one, int | float)]


def of_reached(value: CodeType | type | ast.AST) -> str:
    """Return the text from which `JobFacts.code` was computed. A tree is that of a function without its step counts."""
    if isinstance(value, type):
        methods = sorted(name for name, one in vars(value).items() if callable(one) or type(one) is property)
        return ascii((bases_in_digests(value), methods))
    return ast.dump(value) if isinstance(value, ast.AST) else ascii(_content(value))


def _content(value: object) -> object:
    if isinstance(value, CodeType):
        names = value.co_names, value.co_varnames, value.co_freevars, value.co_argcount, value.co_kwonlyargcount
        return value.co_code, value.co_exceptiontable, names, list(map(_content, value.co_consts))
    return sorted(map(ascii, value)) if isinstance(value, frozenset) else value


def of_lambda(code: CodeType) -> str:
    """Return what stood for a lambda among `JobFacts.values`."""
    return repr((code.co_code, code.co_names, _plain_constants(code)))


def of_generated(code: CodeType) -> object:
    """Return the same for a generated function."""
    codes = code, *code_within(code)
    constants = [value for one in codes for value in _plain_constants(one)]
    return [(one.co_code, one.co_names) for one in codes], constants, sets_in(code)


def of_generator(code: CodeType, variables: list[object]) -> list[object]:
    """Return what stood for a generator with some plain variables in `Mark.iterator`."""
    return [code.co_code, *variables, *(one for one in code.co_consts if type(one) in (int, float, str))]


@lru_cache(4096)
def of_call(code: CodeType) -> bytes:
    """Return the digest in the key of a pool's call."""
    constants = [
        [of_call(one)] if isinstance(one, CodeType) else sorted(map(repr, one)) if isinstance(one, frozenset) else one
        for one in code.co_consts
    ]
    signature = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount, code.co_flags
    names = code.co_names, code.co_varnames, code.co_freevars, code.co_cellvars
    text = repr((sys.version_info[:2], code.co_code, code.co_exceptiontable, constants, signature, names))
    return xxhash.xxh3_128_digest(text.encode())


def of_class_in_call(cls: type) -> list[tuple[str, object]]:
    """Return what such a key has covered of a class."""
    attributes = {"__annotations__": {}, **vars(cls)}  # Python creates that one on first use
    incidental = {"__dict__", "__weakref__", "_abc_impl", "__slotnames__", "__firstlineno__"}
    return [(name, attributes[name]) for name in sorted(attributes.keys() - incidental)]
