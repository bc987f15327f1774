"""Name what a call depends on, so that a message can say why a recorded result does not match. No I/O.

Traits never decide whether a key matches. Besides the kinds in `_PHRASES`, they have the name of the ``function``, each
``package`` that it refers to, and each global generator that it ``seeds``.
"""

from __future__ import annotations

from functools import lru_cache

import xxhash

from taskgraph.pools.messages import Traits

_PHRASES = {
    "code": "the code of {}",
    "variable": "the global variable {}",
    "environment": "the environment variable {}",
    "directory": "the working directory",
    "version": "the version of {}",
    "command": "the command line",
    "job": "the job's seed, inputs or initializer",
}
_MAY_BE_UNSET = "environment", "directory"


def trait(kind: str, name: str, value: object = None) -> tuple[str, str, str]:
    """Return a trait. It has only a short digest of the value, which may be a secret."""
    return kind, name, "" if value is None else xxhash.xxh32_hexdigest(repr(value).encode())


@lru_cache(256)
def combined(name: str, salt: bytes, *of_parts: Traits) -> tuple[bytes, Traits]:
    """Return the id and the traits of a call."""
    traits = frozenset([trait("function", name), trait("job", "", salt)]).union(*of_parts)
    return xxhash.xxh32_digest(repr(sorted(traits)).encode()), traits


def names_in(traits: Traits, kind: str) -> set[str]:
    """Return the names of the traits of a kind."""
    return {name for its_kind, name, _ in traits if its_kind == kind}


def differences(old: Traits, new: Traits) -> list[str]:
    """Return a phrase for each difference between two calls of a function."""
    removed, added = {one[:2] for one in old - new}, {one[:2] for one in new - old}
    changed = (removed & added) | {one for one in removed | added if one[0] in _MAY_BE_UNSET}
    return [_PHRASES[kind].format(name) for kind, name in sorted(changed)]
