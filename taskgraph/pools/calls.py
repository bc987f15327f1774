"""Turn a function and its arguments into a `PackedCall` with its key, and back."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar

import numpy as np
import xxhash

from taskgraph.errors import UsageError
from taskgraph.pools.keys import KeyPickler
from taskgraph.pools.messages import POSITION, PackedCall
from taskgraph.pools.pickling import LARGE_BYTES, CallPickler, classes_among, load_part, order_of
from taskgraph.pools.settings import ModuleSettings

_Value = TypeVar("_Value")


class Submission(NamedTuple):
    """A call, and what stays with its caller: its name for messages, and the classes that its result may refer to."""

    call: PackedCall
    name: str
    classes: list[type]


class _Part(NamedTuple):
    digest: bytes
    pickled: bytes | int
    blobs: dict[int, bytes]
    definitions: list[Any]


class _Recent(Generic[_Value]):
    """Remembers a value for each object, as long as consecutive calls use that object."""

    def __init__(self) -> None:
        self._previous: dict[int, tuple[object, _Value]] = {}
        self._current: dict[int, tuple[object, _Value]] = {}

    def __contains__(self, subject: object) -> bool:
        return id(subject) in self._current or id(subject) in self._previous

    def get(self, subject: object, compute: Callable[[Any], _Value]) -> _Value:
        if id(subject) not in self._current:
            self._current[id(subject)] = self._previous.get(id(subject)) or (subject, compute(subject))
        return self._current[id(subject)][1]

    def advance(self) -> None:
        self._previous, self._current = self._current, {}


class CallSeries:
    """Packs the calls of one map. Its function and large arguments are read once, for both the key and the pickle.

    Parameters
    ----------
    number
        The number of the map within ``main``.
    salt
        A digest of what all calls of the job depend on.
    imported
        See `KeyPickler`.
    sent
        Returns the blob with a digest if it is still in memory, which saves a copy.
    reads
        Is called with the settings that each part of a call reads from the program's modules.
    """

    def __init__(
        self,
        number: int = 0,
        salt: bytes = b"",
        imported: Collection[str] = (),
        sent: Callable[[int], bytes | None] = lambda digest: None,
        reads: Callable[[ModuleSettings], None] = lambda settings: None,
    ) -> None:
        self._number, self._salt, self._imported, self._sent = number, salt, imported, sent
        self._count = 0
        self._functions, self._arguments = _Recent[_Part](), _Recent[_Part]()
        self._arrays = _Recent[tuple[int, bytes]]()
        self._reads = reads

    def forget_arguments(self) -> None:
        """Read the arguments anew for the next call, because code has run that may have changed them."""
        self._arguments.advance()
        self._arrays.advance()

    def pack(self, function: Callable[..., Any], arguments: Sequence[Any], keywords: Mapping[str, Any]) -> Submission:
        """Return the next call. Raise UsageError if it cannot be pickled."""
        name = getattr(function, "__name__", type(function).__name__)
        try:
            parts = [self._functions.get(function, self._part)]
            parts += self._parts_of([*arguments, *keywords.values()], list(keywords))
        except Exception as error:
            raise UsageError(
                f"{name} cannot be sent to another process: {error}. Its arguments and the global variables that it "
                "uses must be picklable, so create files, locks and connections inside the function"
            ) from error
        for recent in (self._functions, self._arguments, self._arrays):
            recent.advance()
        digest = xxhash.xxh3_128_digest(b"".join([self._salt, *(part.digest for part in parts)]))
        key = POSITION.pack(self._number, self._count) + digest
        self._count += 1
        blobs = {digest: blob for part in parts for digest, blob in part.blobs.items()}
        call = PackedCall(key, tuple(part.pickled for part in parts), blobs)
        return Submission(call, name, classes_among([one for part in parts for one in part.definitions]))

    def digest(self, value: object) -> bytes:
        """Return the digest of a value."""
        pickler = KeyPickler(lambda array: self._blob(array)[0], self._imported)
        digest = pickler.digest(value)
        self._reads(pickler.settings)
        return digest

    def _parts_of(self, values: list[Any], keywords: list[str]) -> list[_Part]:
        """Return a part with the small arguments, and one for each argument with a large pickle."""

        def without(large: list[int]) -> _Part:
            return self._part(([None if at in large else value for at, value in enumerate(values)], keywords, large))

        large = [at for at, value in enumerate(values) if value in self._arguments]
        rest = without(large)
        if isinstance(rest.pickled, int):
            large = [at for at, value in enumerate(values) if at in large or self._has_large_pickle(value)]
            rest = without(large)
        return [rest, *(self._arguments.get(values[at], self._part) for at in large)]

    def _has_large_pickle(self, value: object) -> bool:
        return len(CallPickler(self._blob).dumps(value)) >= LARGE_BYTES

    def _part(self, value: object) -> _Part:
        pickler = CallPickler(self._blob)
        pickled = pickler.dumps(value)
        if len(pickled) < LARGE_BYTES:
            return _Part(self.digest(value), pickled, pickler.blobs, pickler.definitions)
        digest = xxhash.xxh3_128_intdigest(pickled)
        return _Part(self.digest(value), digest, pickler.blobs | {digest: pickled}, pickler.definitions)

    def _blob(self, array: Any) -> tuple[int, bytes]:
        return self._arrays.get(array, self._read)

    def _read(self, array: Any) -> tuple[int, bytes]:
        content = array.ravel(order_of(array)).view(np.uint8)
        digest = xxhash.xxh3_128_intdigest(content)
        return digest, self._sent(digest) or content.tobytes()


def unpack(call: PackedCall) -> tuple[partial[Any], list[Any]]:
    """Return a call with new copies of its function and arguments, and the functions and classes within these."""
    parts = [load_part(pickled, call.blobs) for pickled in call.pickles]
    function, (values, keywords, positions), *large = (value for value, _ in parts)
    for position, value in zip(positions, large, strict=True):
        values[position] = value
    count = len(values) - len(keywords)
    bound = partial(function, *values[:count], **dict(zip(keywords, values[count:], strict=True)))
    return bound, [one for _, definitions in parts for one in definitions]
