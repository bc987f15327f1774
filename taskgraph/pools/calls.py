"""Turn a function and its arguments into a `PackedCall` with its key, and back."""

from __future__ import annotations

import pickle
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import field, replace
from functools import partial
from types import ModuleType
from typing import Any, Generic, TypeVar

import xxhash

from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.errors import UsageError
from taskgraph.pools import pickling
from taskgraph.pools.awaited import awaited
from taskgraph.pools.keys import KeyPickler, digest_of_numbers
from taskgraph.pools.memmaps import stands_for_file
from taskgraph.pools.messages import POSITION, UNCOUNTED, PackedCall, Place, ProcessChanges, Setting, Traits, Variable
from taskgraph.pools.parts import CallPart, links_of, objects_in, shared_data
from taskgraph.pools.process_state import ProcessBaseline
from taskgraph.pools.traits import combined, names_in, trait

_Value = TypeVar("_Value")

_NUMBERS = frozenset({int, float, bool, type(None)})
_MOST_COUNTED = 1 << 21
"""Repetitions are counted for this many different calls. Further results are found by their position only."""
_MOST_DESCRIBED = 64
"""The global variables of this many different functions are hashed one by one, so that a message can name them."""


class Submission(NamedTuple):
    """A call, and what stays with its caller.

    Attributes
    ----------
    name
        The name of its function, for messages.
    classes, generators
        The classes and the random number generators that its outcome may refer to.
    expects_copies
        Whether a library has written the call for joblib's processes, where it gets copies of generators too.
    """

    call: PackedCall
    name: str
    classes: list[type]
    generators: list[Any]
    traits: Traits
    expects_copies: bool


@dataclass(kw_only=True)
class CallOrigin:
    """What all calls of one run of ``main`` have in common.

    Attributes
    ----------
    salt
        A digest of what all calls of the job depend on.
    imported, as_released, by_layout
        See `KeyPickler`.
    keep
        Returns a blob, given its digest and a buffer that may change later.
    settings
        Returns the settings for a part of a call, given `KeyPickler.read` and `KeyPickler.words`.
    read_later
        The variables that the script reads after the pool.
    baseline
        The state of the process at the start of ``main``.
    shares_files
        See `CallPickler`.
    variable_traits
        The traits of the global variables of functions, by the functions' digests.
    """

    salt: bytes = b""
    imported: Collection[str] = ()
    as_released: bool = False
    by_layout: bool = False
    keep: Callable[[int, Any], Any] = lambda digest, content: bytes(content)
    settings: Callable[[Iterable[Variable], Collection[str]], PackedCall] | None = None
    read_later: frozenset[Variable] = frozenset()
    baseline: ProcessBaseline = field(default_factory=ProcessBaseline)
    shares_files: bool = True
    variable_traits: dict[bytes, Traits] = field(default_factory=dict)
    _counts: dict[bytes, int] = field(default_factory=dict)
    _counting: threading.Lock = field(default_factory=threading.Lock)

    def repetition(self, digest: bytes) -> bytes:
        """Count a call, and return its `KEY_REPETITION`."""
        with self._counting:
            count = self._counts.get(digest, 0)
            if not count and len(self._counts) >= _MOST_COUNTED:
                return UNCOUNTED
            self._counts[digest] = count + 1
        return count.to_bytes(len(UNCOUNTED))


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

    def put(self, subject: object, value: _Value) -> None:
        self._current[id(subject)] = subject, value

    def advance(self) -> None:
        self._previous, self._current = self._current, {}


class CallSeries:
    """Packs the calls of one map. Its function and large arguments are read once, for both the key and the pickle.

    Parameters
    ----------
    number
        The number of the map within ``main``.
    seed
        See `PackedCall`.

    Attributes
    ----------
    is_of_library
        Whether a library submits the calls through joblib.
    """

    def __init__(self, number: int = 0, origin: CallOrigin | None = None, seed: int = 0) -> None:
        self._number, self._origin, self._seed = number, origin or CallOrigin(), seed
        self.is_of_library = False
        self._awaited: tuple[Variable, ...] = ()
        self._settings: dict[frozenset[Variable], PackedCall] = {}
        self._count = 0
        self._function: CallPart | None = None
        self._may_be_outdated = False
        self._arguments, self._digests = _Recent[CallPart](), _Recent[Any]()
        self._arrays, self._mapped = _Recent[tuple[int, Any]](), _Recent[tuple[int, Any]]()
        self._linked: dict[tuple[CallPart, ...], CallPart] = {}
        self._namespaces: dict[int, Any] = {}
        self._changes: ProcessChanges | None = None
        self._of_changes: tuple[bytes, Traits] = b"", frozenset()

    def forget_arguments(self) -> None:
        """Read the arguments anew for the next call, because code has run that may have changed them."""
        self._arguments.advance()
        self._arrays.advance()
        self._digests.advance()
        self._may_be_outdated = True

    def pack(self, function: Callable[..., Any], arguments: Sequence[Any], keywords: Mapping[str, Any]) -> Submission:
        """Return the next call. Raise UsageError if it cannot be pickled."""
        name, origin = name_of(function), self._origin
        try:
            parts = self._parts_of(function, [*arguments, *keywords.values()], list(keywords))
        except Exception as error:
            raise UsageError(
                f"{name} cannot be sent to another process: {error}. Its arguments and the global variables that it "
                "uses must be picklable, so create files, locks and connections inside the function"
            ) from error
        for recent in (self._arguments, self._arrays, self._mapped, self._digests):
            recent.advance()

        changes, traits_of_changes = self._describe_process()
        digests = [part.digest for part in (parts[0], parts[-1], *parts[1:-1])]
        digest = xxhash.xxh3_128_digest(b"".join([origin.salt, *digests, changes]))
        traits_id, traits = combined(name, origin.salt, traits_of_changes, *[part.traits for part in parts])
        key = POSITION.pack(self._number, self._count) + digest + origin.repetition(digest) + traits_id
        self._count += 1

        blobs, definitions, generators, settings = dict[int, Any](), [], [], dict[Place, Setting]()
        for part in parts:
            self._move_to_blob(part)
            blobs |= part.blobs
            if origin.settings is not None and (part.read or part is parts[0]):
                if (read := frozenset(part.read)) not in self._settings:
                    self._settings[read] = origin.settings(read, part.words)
                settings |= self._settings[read].settings
                blobs |= self._settings[read].blobs
            if part.contents is not None:
                definitions += part.contents.definitions
                generators += part.contents.generators
        pickles = tuple([part.pickled for part in parts])
        call = PackedCall(key, pickles, blobs, self._changes, settings, self._seed, self._awaited)
        expects_copies = self.is_of_library and not names_in(traits, "code")
        return Submission(call, name, pickling.classes_among(definitions), generators, traits, expects_copies)

    def _describe_process(self) -> tuple[bytes, Traits]:
        baseline = self._origin.baseline
        if (changes := baseline.changes()) != self._changes:
            items = [] if changes is None else baseline.describe(changes)
            self._changes = changes
            self._of_changes = "".join(map(repr, items)).encode(), frozenset(trait(*item) for item in items)
        return self._of_changes

    def _parts_of(self, function: object, values: list[Any], keywords: list[str]) -> list[CallPart]:
        """Return the parts in the order of `PackedCall.pickles`."""
        if self._function is None or self._function.value is not function:
            self._function = self._read_function(function)
        if not keywords and _NUMBERS.issuperset(map(type, values)):
            value = values, keywords, list[int]()
            return [self._function, CallPart(value, pickle.dumps((value, (), (), ()), 5), digest_of_numbers(value))]
        arguments = self._argument_parts(values, keywords)
        parts = self._joined([self._function, *arguments])
        sharing = [alone for part, alone in zip(parts[1:], arguments, strict=True) if part.digest != alone.digest]
        # An argument that belongs to the function must not arrive with its value of an earlier call.
        if self._may_be_outdated and any(links_of(part, parts[:1]) for part in sharing):
            self._function = self._read_function(function)
            parts = self._joined([self._function, *arguments])
        return parts

    def _read_function(self, function: object) -> CallPart:
        self._may_be_outdated = False
        part, known = self._pickled(function), self._origin.variable_traits
        variables = self._hash(part)
        assert part.contents is not None
        self._awaited, self._settings = awaited(part.read, part.contents.definitions, self._origin.read_later), {}
        if part.digest not in known and len(known) < _MOST_DESCRIBED:
            known[part.digest] = frozenset(
                trait("variable", name, self._key_pickler().digest(value))
                for name, value in variables.items()
                if not callable(value) and not isinstance(value, ModuleType)
            )
        part.traits |= known.get(part.digest, frozenset())
        return part

    def _argument_parts(self, values: list[Any], keywords: list[str]) -> list[CallPart]:
        """Return a part for each argument with a large pickle, and one with the other arguments."""

        def without(large: list[int]) -> CallPart:
            return self._pickled(([None if at in large else one for at, one in enumerate(values)], keywords, large))

        large = [at for at, value in enumerate(values) if value in self._arguments]
        rest = without(large)
        if _is_large(rest):
            for value in values:
                if value not in self._arguments and _is_large(part := self._pickled(value)):
                    self._hash(part)
                    self._arguments.put(value, part)
            large = [at for at, value in enumerate(values) if value in self._arguments]
            rest = without(large)
        self._hash(rest)
        return [*(self._arguments.get(values[at], self._pickled) for at in large), rest]

    def _joined(self, alone: list[CallPart]) -> list[CallPart]:
        """Return parts that refer to the objects of earlier ones instead of copying them."""
        known, self._linked, parts = self._linked, {}, alone[:1]
        for part in alone[1:]:
            sequence = *parts, part
            self._linked[sequence] = known.get(sequence) or self._link(part, parts)
            parts.append(self._linked[sequence])
        return parts

    def _link(self, part: CallPart, earlier: list[CallPart]) -> CallPart:
        if not (links := links_of(part, earlier)):
            return part
        data = shared_data(part, links, lambda value: self._pickled(value).objects)
        namespaces = links.keys() & map(id, self._namespaces.values())
        data = data | namespaces if any(one.assigns_globals for one in (*earlier, part)) else data - namespaces
        # A call with one list in two places differs from a call with two equal lists.
        sharing = sorted((part.places[key], links[key][0], earlier[links[key][0]].places.get(key, -1)) for key in data)
        digest = xxhash.xxh3_128_digest(part.digest + repr(sharing).encode()) if sharing else part.digest
        linked = self._pickled(part.value, partial(pickling.LinkingPickler, links))
        return replace(
            part,
            digest=digest,
            pickled=linked.pickled,
            blobs=linked.blobs,
            contents=linked.contents,
            objects=linked.objects,
        )

    def _pickled(self, value: object, make: Callable[..., pickling.CallPickler] = pickling.CallPickler) -> CallPart:
        pickler = make(self._blob, self._namespaces, self._origin.shares_files)
        pickled = pickler.dumps(value)
        return CallPart(value, pickled, blobs=pickler.blobs, contents=pickler.contents, objects=objects_in(pickler))

    def _hash(self, part: CallPart) -> dict[str, object]:
        """Give a part its digest and what goes with that. Return the global variables that it reads."""
        pickler = self._key_pickler()
        part.digest = pickler.digest(part.value)
        part.traits, part.assigns_globals = frozenset(pickler.traits), pickler.assigns_globals
        part.places = pickler.places_of(part.objects)
        part.read, part.words = pickler.read, pickler.words
        return pickler.variables

    def _key_pickler(self) -> KeyPickler:
        def digest(array: Any) -> int:
            travels = array in self._arrays or array in self._mapped  # those of an imported module do not
            return self._blob(array)[0] if travels else int(once(array, pickling.digest_of_array))

        rules, once = self._origin, self._digests.get
        return KeyPickler(digest, rules.imported, as_released=rules.as_released, by_layout=rules.by_layout, once=once)

    def _move_to_blob(self, part: CallPart) -> None:
        if isinstance(part.pickled, bytes) and len(part.pickled) >= pickling.LARGE_BYTES:
            digest = xxhash.xxh3_128_intdigest(part.pickled)
            part.blobs[digest] = self._origin.keep(digest, part.pickled)
            part.pickled = digest

    def _blob(self, array: Any) -> tuple[int, Any]:
        # The calls themselves may write to a mapped file, so reading it anew would make a blob for each of them.
        return (self._mapped if stands_for_file(array) else self._arrays).get(array, self._read)

    def _read(self, array: Any) -> tuple[int, Any]:
        content = pickling.bytes_of(array)
        digest = xxhash.xxh3_128_intdigest(content)
        return digest, self._origin.keep(digest, content.data)


def _is_large(part: CallPart) -> bool:
    return isinstance(part.pickled, int) or len(part.pickled) >= pickling.LARGE_BYTES


def name_of(function: object) -> str:
    """Return the name of a function for messages."""
    while isinstance(function, partial):
        function = function.func
    return str(getattr(function, "__name__", type(function).__name__))


def digest_of(value: object) -> bytes:
    """Return the digest of a value."""
    return KeyPickler(pickling.digest_of_array).digest(value)


def unpack(call: PackedCall) -> tuple[partial[Any], pickling.CallContents]:
    """Return a call with one new copy of its function and arguments, and the contents of that copy."""
    (function, *large, (values, keywords, positions)), contents = pickling.load_parts(call.pickles, call.blobs)
    for position, value in zip(positions, large, strict=True):
        values[position] = value
    if not keywords:
        return partial(function, *values), contents
    count = len(values) - len(keywords)
    return partial(function, *values[:count], **dict(zip(keywords, values[count:], strict=True))), contents
