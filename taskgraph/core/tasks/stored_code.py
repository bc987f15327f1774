"""Store code, such as that of a lambda, so that no other version of Python runs its bytecode, which would crash.

Our pickles have the digest of the code's source beside the bytecode. Another Python compiles that source again. All
other bytecode, such as that of earlier releases or in a library's own pickles, does not say who has written it. So
`refuse_foreign` looks at each piece that this process is about to turn into code.
"""

from __future__ import annotations

import marshal
import re
from collections.abc import Callable
from functools import cache, lru_cache
from types import CodeType
from typing import Any

from taskgraph.core.tasks.syntax import PYTHON, code_with, digest_of_code
from taskgraph.errors import UsageError

SAVED_WITH: dict[str, str] = {}
"""The versions of "Python" and of the libraries that have written the checkpoint in use, as far as it has them."""


class ForeignCode(UsageError):
    """Stored code can be continued only by the version of Python, or of a library, that has saved it."""

    @classmethod
    def of(cls, what: str, old: str, new: str = PYTHON, product: str = "Python") -> ForeignCode:
        """Return the error, given what was saved, and the two versions."""
        return cls(
            f"{what} was saved with {product} {old}, and {product} {new} cannot continue it. The saved work is kept: "
            f"resume it with {product} {old}, or start from scratch with resume='never'"
        )


def is_from_other_python() -> bool:
    """Return whether the checkpoint in use is known to come from another version of Python."""
    return SAVED_WITH.get("Python", PYTHON) != PYTHON


def reduce_code(code: CodeType, make: Callable[[Any], CodeType] = marshal.loads, content: object = None) -> Any:
    """Return how a pickle makes code again. In this version of Python that is ``make(content)``."""
    source = digest_of_code(code), code.co_filename, code.co_qualname
    return load_code, (PYTHON, *source, make, content or marshal.dumps(code))


def load_code(python: str, digest: str, file: str, name: str, make: Callable[[Any], CodeType], content: object) -> Any:
    """Return the code that `reduce_code` has described."""
    if python == PYTHON:
        return make(content)
    if (code := _compiled_again(digest, file, name)) is None:
        why = f"whose source in {file} is gone or has been edited"
        if file.startswith("<"):
            why = "whose source is in no file, as with eval or the constructor of a named tuple"
        raise ForeignCode.of(f"the function {name}, {why},", python)
    return code


_compiled_again = lru_cache(1024)(code_with)

# Each function begins with RESUME, after a few operations on cells and generators. Their numbers differ among versions.
# Only 3.11 and 3.12 agree on these. They are told apart by their other operations, and the caches (zeros) after some.
# Bytecode without any of those means the same to both.
_BEGINNINGS = {
    "3.11 or 3.12": rb"[\x01\x4b\x87\x90\x95]*\x97",
    "3.13": rb"[\x20\x23\x3e\x47\x5e]*\x95",
    "3.14": rb"[\x1f\x22\x3c\x45\x61]*\x80[^\0]",
    "3.15": rb"[\x1d\x20\x3a\x43\x60]*\x80\0",
}
_ONLY_IN = {
    "3.11": rb"[\x0a\x46\x52\x54\x56\x58\x6f\x70\x94\xa0\xa6\xaf\xb0]"
    rb"|[\x19\x6b]\0\0|\x74\0{5}|\x5d[^\0]|\x6a\0{4}[^\0]",
    "3.12": rb"[\x03-\x05\x11\x1a\x1b\x37\x79\x7f\x8d\x8f\x96]|[\x19\x6b]\0[^\0]|\x74\0{4}[^\0]|\x5d\0|\x6a\0{5}",
}
_MARSHALLED = re.compile(rb"[c\xe3].{20}[s\xf3](.{4})", re.DOTALL)
"""How `marshal` begins a code object: with five numbers, and the length of the bytecode."""


def writer_of(bytecode: bytes) -> str:
    """Return the version of Python that has compiled some bytecode, or two versions. Empty: none that is known."""
    operations = bytecode[::2]
    found = next((python for python, start in _BEGINNINGS.items() if re.match(start, operations)), "")
    return next((one for one, own in _ONLY_IN.items() if one in found and re.search(own, operations)), found)


@cache
def _own_writer() -> str:
    """Return for which version this Python's bytecode is taken. A later one may look like the last in the table."""
    return writer_of(writer_of.__code__.co_code) or PYTHON


def refuse_foreign(event: str, arguments: tuple[Any, ...]) -> None:
    """Raise `ForeignCode` if the audit event "code.__new__" or "marshal.loads" has the bytecode of another Python."""
    if event == "code.__new__":
        bytecode, what = arguments[0], f"the function {arguments[2]}"
    elif head := _MARSHALLED.match(arguments[0]):
        bytecode, what = arguments[0][head.end() : head.end() + int.from_bytes(head[1], "little")], "a function"
    else:
        return
    if (writer := writer_of(bytecode)) and _own_writer() not in writer:
        saved_with = SAVED_WITH.get("Python", writer)
        raise ForeignCode.of(what, saved_with if saved_with in writer else writer)
