"""Say which of the values that `init` has made differently are in effect after a resume.

A checkpoint has one digest for each attribute as it began. A setting that no epoch changes comes back with the value
that it began with. So the edited settings are those whose restored values give the old digest again.
"""

from __future__ import annotations

import reprlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import combinations, islice
from numbers import Number
from typing import Any, NamedTuple

from taskgraph.core.protocol.paths import differing, listed, outermost
from taskgraph.state.digest import checksum

_MOST_EDITS, _MOST_DIGESTS = 4, 200_000
"""The search tries sets of up to `_MOST_EDITS` paths, and gives up after combining `_MOST_DIGESTS` digests."""
_MOST_NAMED = 20


class SeenValue(NamedTuple):
    """The digest of a value, and its text if it is short enough for a message."""

    digest: int
    text: str


Parts = Mapping[str, SeenValue]


class ValueSource(NamedTuple):
    """An attribute or a replicated object. `read` returns the path after `start`, value and digest of each part."""

    start: str
    read: Callable[[], Iterable[tuple[str, object, int]]]

    def parts(self) -> Parts:
        """Return the parts as they are now, by their full paths."""
        return {self.start + path: SeenValue(digest, _text(value)) for path, value, digest in self.read()}

    def digests(self, parts: Parts) -> dict[str, int]:
        """Return the digests of parts by the paths that a checkpoint has combined."""
        return {path.removeprefix(self.start): part.digest for path, part in parts.items()}


def combined(digests: Mapping[str, int]) -> int:
    """Return the one digest that a checkpoint stores for those of some paths."""
    return checksum(sorted(digests.items()))


def watch_restore(
    sources: Mapping[str, ValueSource], own: Mapping[str, int], saved: Mapping[str, int]
) -> Callable[[], str]:
    """Note some values before a restore. Return a function that describes what the restore has made of them.

    `own` and `saved` have the digests with which they began, in this run and in that of the checkpoint.
    """
    found = {name: source.parts() for name, source in sources.items()}
    # A replicated object may have been restored already, with another task.
    fresh = {name: parts for name, parts in found.items() if combined(sources[name].digests(parts)) == own[name]}

    def describe() -> str:
        applied, restored = list[str](), list[str]()
        for name, new in fresh.items():
            old = sources[name].parts()
            paths = differing(new, old)
            if edited := _edited(sources[name], new, old, paths, saved.get(name)):
                restored += [_change(path, new, old) for path in edited]
            elif paths:  # epochs have changed the edited value too, or the edit lies beside the protected parts
                with_texts = [path for path in paths if _has_texts(path, new, old)]
                restored += [_change(path, new, old) for path in dict.fromkeys(with_texts + outermost(paths))]
                if len(new.keys() - paths) > 1:
                    applied.append(f"values in the rest of self.{name}")
            else:
                applied.append(f"self.{name}")
        return _verdict(applied, restored)

    return describe


def _text(value: Any) -> str:
    """Return a number, or a few of them, for a message. A text may be a secret."""
    if type(value) in (list, tuple):
        return reprlib.repr(value) if all(issubclass(type(item), Number) for item in value[:10]) else ""
    return f"{value!s:.30}" if value is None or issubclass(type(value), Number) else ""


def _has_texts(path: str, new: Parts, old: Parts) -> bool:
    return path in new and path in old and "" != new[path].text != old[path].text != ""


def _edited(source: ValueSource, new: Parts, old: Parts, paths: Sequence[str], saved: int | None) -> Sequence[str]:
    """Return the fewest paths whose restored values give the saved digest, or none."""
    candidates = sorted((path for path in paths if path in new and path in old), key=lambda path: not new[path].text)
    digests = source.digests(new)
    sets = (some for size in range(1, _MOST_EDITS + 1) for some in combinations(candidates, size))
    for some in islice(sets, _MOST_DIGESTS // max(len(new), 20)):
        if combined(digests | source.digests({path: old[path] for path in some})) == saved:
            return some
    return ()


def _change(path: str, new: Parts, old: Parts) -> str:
    return f"{path} = {old[path].text} (not {new[path].text})" if _has_texts(path, new, old) else path


def _verdict(applied: Sequence[str], restored: Sequence[str]) -> str:
    sentences = []
    if restored:
        sentences.append(
            f"It uses the checkpoint's {listed(restored, most=_MOST_NAMED)}. To apply a new value to such state, "
            "assign it in an epoch"
        )
    if applied:
        sentences.append(f"It uses the new {listed(applied, most=_MOST_NAMED)}. To keep an old value, undo the edit")
    return "".join(f"{sentence}. " for sentence in sentences)
