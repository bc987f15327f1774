"""Seed, save and watch the global random number generators, and give each task of a loop its own copy of them.

If the script has seeded a generator, for example by ``np.random.seed(42)``, each task starts with that state, as each
process of an MPI program does. Otherwise each task gets its own seed, which is derived from the job's seed.

The module also defines the kinds that save and restore individual generator objects.
"""

from __future__ import annotations

import _random
import ctypes
import pickle
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from hashlib import blake2b
from itertools import starmap
from typing import Any, cast

import numpy as np
import xxhash
from numpy.typing import NDArray

from taskgraph._native.state.interpreter import exchange
from taskgraph.core.tasks.pickled_names import THIRD_GENERATOR
from taskgraph.data_classes import NamedTuple
from taskgraph.state.registry.adapter import Generators, GeneratorsOfDevices, ThreadGenerators, libraries
from taskgraph.state.registry.attributes import attributes_of, named, set_attributes
from taskgraph.state.registry.kind import Kind, Parts

States = tuple[Any, Any, Any]
"""The states of `random` and `np.random`, and a dictionary of other libraries' states, as checkpoints store them.

Thread-local generators are not included, because the thread that switches these states may not be the task's own. A
loop saves thread-local generators as variables instead (`of_thread`).
"""


class _Watched:
    """A global generator with a cached state.

    Getting and setting the state is slow, and most tasks rarely draw numbers. So the generator's raw memory is compared
    with a copy from the last `take` or `restore`, and the cached state is reused if nothing has changed.

    Normal variates are generated in pairs, and the generator keeps the second, *spare* variate for the next draw.

    Parameters
    ----------
    memory
        The generator's memory. Every draw changes it, except a draw that returns the spare variate.
    variate
        Returns a value that changes when a spare variate is kept.
    get, set_
        The functions that get and set the state.
    has_variate
        Returns whether a state contains a spare variate.
    write
        Optionally, a faster way to set a state without a spare variate, by writing directly to the memory.
    """

    def __init__(
        self,
        memory: ctypes.Array[Any],
        variate: Callable[[], object],
        get: Callable[[], Any],
        set_: Callable[[Any], object],
        has_variate: Callable[[Any], bool],
        write: Callable[[Any], None] | None = None,
    ) -> None:
        self.memory = memory
        self._variate = variate
        self._get = get
        self._set = set_
        self._has_variate = has_variate
        self._write = write
        self._state: Any = None
        self._before: tuple[bytes, object] = b"", None

    @property
    def _is_known(self) -> bool:
        """Whether the generator is certain to be still in the cached state."""
        return self._state is not None and self._content() == self._before and not self._has_variate(self._state)

    def _content(self) -> tuple[bytes, object]:
        return bytes(self.memory), self._variate()

    def take(self) -> Any:
        """Return the state."""
        if not self._is_known:
            self._state, self._before = self._get(), self._content()
        return self._state

    def restore(self, state: Any) -> None:
        """Set the state."""
        is_known = self._is_known
        if is_known and state is self._state:
            return
        if is_known and self._write is not None and not self._has_variate(state):
            self._write(state)
        else:
            self._set(state)
        self._state, self._before = state, self._content()


def _watch_python() -> _Watched:
    start = object.__basicsize__
    size = _random.Random.__basicsize__ - start
    memory = (ctypes.c_char * size).from_address(id(random._inst) + start)
    inst: Any = random._inst
    return _Watched(
        memory, lambda: inst.gauss_next, random.getstate, random.setstate, lambda state: state[2] is not None
    )


@lru_cache(1)
def _watch_numpy(generator: Any) -> _Watched:
    """Return the `_Watched` for `np.random`. The argument is its bit generator, which the program may replace."""
    if not isinstance(generator, np.random.MT19937):
        return _Watched(
            (ctypes.c_char * 0)(), lambda: None, np.random.get_state, np.random.set_state, lambda state: True
        )
    memory = (ctypes.c_uint32 * 625).from_address(generator.ctypes.state_address)
    words = np.asarray(memory)

    def write(state: Any) -> None:
        words[:624], words[624] = state[1], state[2]

    of_state: Any = np.random.mtrand._rand  # the spare variate is in this object, not in the bit generator
    start = object.__basicsize__
    kept = (ctypes.c_char * (type(of_state).__basicsize__ - start)).from_address(id(of_state) + start)
    return _Watched(
        memory, lambda: bytes(kept), np.random.get_state, np.random.set_state, lambda state: bool(state[3]), write
    )


_PYTHON = _watch_python()


def _numpy() -> _Watched:
    return _watch_numpy(np.random.mtrand._rand._bit_generator)


_seeded: States = (None, None, {})
"""The states that the script has seeded before the job. A state is None if the script has not seeded its generator."""


def of_process() -> dict[str, object]:
    """Return the process's global generator objects, by path. Each task has its own state for them."""
    own: dict[str, object] = {"random._inst": random._inst, "np.random.mtrand._rand": np.random.mtrand._rand}
    for one in libraries.generators.values():
        own |= one.objects()
    return own


def is_of_process(value: object) -> bool:
    """Return whether `value` is one of the process's global generator objects."""
    return any(value is one for one in of_process().values())


def take() -> States:
    """Return the states of the process's generators."""
    return _PYTHON.take(), _numpy().take(), {name: one.take() for name, one in libraries.generators.items()}


def restore(states: States) -> None:
    """Set the states of the process's generators."""
    _PYTHON.restore(states[0])
    _numpy().restore(states[1])
    others = states[2] if isinstance(states[2], dict) else {THIRD_GENERATOR: states[2]}
    for name, one in libraries.generators.items():
        one.restore(others.get(name))


class GlobalGenerator(NamedTuple):
    """A uniform interface to a global generator, or to the global generators of one library.

    Attributes
    ----------
    take, restore
        Get and set the state.
    seed
        Seeds the generator with a 128-bit number.
    positions
        Returns a value that changes with each draw, under the generator's name as users know it.
    memory
        Returns the memory that holds its state, apart from a spare variate. Empty if that is not known.
    """

    take: Callable[[], Any]
    restore: Callable[[Any], None]
    seed: Callable[[int], None]
    positions: Callable[[], dict[str, object]]
    memory: Callable[[], list[ctypes.Array[Any]]] = list


_BUILT_IN = (
    GlobalGenerator(
        lambda: _numpy().take(),
        lambda state: _numpy().restore(state),
        # `random` is a Mersenne Twister too, so without the extra bit both would give the same numbers.
        lambda seed: _seed_numpy(seed | 1 << 128),
        lambda: {"np.random": pickle.dumps(_numpy().take())},
        lambda: [memory] if (memory := _numpy().memory) else [],
    ),
    GlobalGenerator(
        _PYTHON.take,
        _PYTHON.restore,
        lambda seed: random.seed(seed),
        lambda: {"random": _PYTHON.take()},
        lambda: [_PYTHON.memory],
    ),
)


def _of_library(name: str, one: Generators) -> GlobalGenerator:
    several = cast(GeneratorsOfDevices, one)
    return GlobalGenerator(
        one.take,
        one.restore,
        lambda seed: several.seed(seed >> 65) if hasattr(one, "seed") else one.restore(one.seeded(seed >> 96)),
        several.positions if hasattr(one, "positions") else lambda: {name: pickle.dumps(one.take())},
    )


def _of_calling_thread(one: ThreadGenerators) -> GlobalGenerator:
    def take() -> dict[str, object]:
        return {name: bytes(memory) for name, memory in one.memory().items()}

    def restore(states: dict[str, bytes]) -> None:
        for name, memory in one.memory().items():
            if name in states:
                ctypes.memmove(memory, states[name], len(states[name]))

    def seed(number: int) -> None:
        one.seed(blake2b(number.to_bytes(16, "little")).digest())

    return GlobalGenerator(take, restore, seed, take, lambda: list(one.memory().values()))


def by_name() -> dict[str, GlobalGenerator]:
    """Return the same as `_all`, each under a name that is the same in all processes."""
    of_threads = (", ".join(one.memory()) for one in libraries.thread_generators)
    return dict(zip(("np.random", "random", *libraries.generators, *of_threads), _all(), strict=True))


def take_seeded(*, with_python: bool) -> list[int]:
    """Return a checksum of the state of each generator that the script has seeded, and mark that state as taken.

    The next call thus returns other numbers, unless the script seeds again. Yet the script's own draws stay the same:
    the mark is in the lower bits of the first word, which a Mersenne Twister never reads again.
    """
    found, unmarked = [], digest_of_seeded(with_python=with_python)
    bits: Any = np.random.mtrand._rand._bit_generator
    if bits.seed_seq is None:
        found.append(pickle.dumps(_numpy().take()))
        mark_word(np.frombuffer(memoryview(_numpy().memory), np.uint32)[:1])
    if with_python:
        found.append(bytes(_PYTHON.memory))
        mark_word(np.frombuffer(memoryview(_PYTHON.memory), np.uint32, 1, 4))
    for one in filter(lambda one: one.is_seeded(), libraries.generators.values()):
        found.append(one.take_marking() if hasattr(one, "take_marking") else pickle.dumps(one.take()))
    _unmarked.clear()
    _unmarked[digest_of_seeded(with_python=with_python)] = unmarked
    return list(map(xxhash.xxh3_64_intdigest, found))


_unmarked: dict[str, str] = {}
"""The digest that the states had before `take_seeded` marked them, by their digest since."""


def digest_of_seeded(*, with_python: bool) -> str:
    """Return a digest of the generators that the script has seeded, in which no mark counts. Empty if there is none."""
    states = [_numpy().take()] if np.random.mtrand._rand._bit_generator.seed_seq is None else []
    states += [bytes(_PYTHON.memory)] if with_python else []
    states += [one.take() for one in libraries.generators.values() if one.is_seeded()]
    digest = f"#{xxhash.xxh3_64_hexdigest(pickle.dumps(states))}" if states else ""
    return _unmarked.get(digest, digest)


def mark_word(word: NDArray[np.uint32]) -> None:
    """Count in the lower 31 bits of a word."""
    word[:] = word & 0x80000000 | (word + 1) & 0x7FFFFFFF


def _all() -> list[GlobalGenerator]:
    """Return all global generators that code in the calling thread can draw from."""
    return [
        *_BUILT_IN,
        *starmap(_of_library, libraries.generators.items()),
        *map(_of_calling_thread, libraries.thread_generators),
    ]


def positions() -> dict[str, object]:
    """Return a value that changes with each draw for each global generator, by the generator's name."""
    return {name: position for one in _all() for name, position in one.positions().items()}


def quick_positions() -> dict[str, object]:
    """Like `positions`, but take only a few microseconds. Results are comparable only within this process."""
    numpy = _numpy()
    found: dict[str, object] = {
        "np.random": numpy._content() if numpy.memory else pickle.dumps(numpy.take()),
        "random": _PYTHON._content(),
    }
    for one in _all()[len(_BUILT_IN) :]:
        found |= one.positions()
    return found


def just_seeded() -> set[str]:
    """Return the names of the generators whose states show that nothing was drawn since they were last seeded.

    Seeding leaves a pattern in the first words of a Mersenne Twister, which the first draw overwrites. For `np.random`,
    the pattern is recognized only if the seed was a single integer.
    """
    found = {name for name, one in libraries.generators.items() if getattr(one, "is_just_seeded", bool)()}
    words = _PYTHON.take()[1]
    if (words[0], words[-1]) == (1 << 31, 624):
        found.add("random")
    if memory := _numpy().memory:
        first, second = memory[:2]
        if memory[624] == 624 and second == (1812433253 * (first ^ first >> 30) + 1) % (1 << 32):
            found.add("np.random")
    return found


def seed_all(seed: int) -> None:
    """Seed all global generators with a number of 128 bits."""
    for one in _all():
        one.seed(seed)


@contextmanager
def preserved() -> Iterator[None]:
    """Undo the draws and the seeds of all global generators when this context exits."""
    states = [(one, one.take()) for one in _all()]
    try:
        yield
    finally:
        for one, state in states:
            one.restore(state)


def _seed_numpy(seed: int) -> None:
    """Seed `np.random` with the five 32-bit words of `seed`.

    NumPy takes longer to validate an array of words than to seed itself. `random` derives the same state from these
    words, so a generator of that module is seeded instead, and its state is copied.
    """
    if memory := _numpy().memory:
        np.random.seed(0)  # resets the position, and drops the spare normal variate
        twin = _random.Random(seed)
        ctypes.memmove(memory, id(twin) + object.__basicsize__ + 4, 4 * 624)  # CPython stores the position first
    else:
        np.random.seed(np.frombuffer(seed.to_bytes(20, "little"), "<u4"))


def seed_thread(states: States, task: int) -> None:
    """Seed the calling thread's thread-local generators, from the initial `states` of task number `task`."""
    for one in libraries.thread_generators:
        one.seed(np.random.SeedSequence(states[0][1][:8], spawn_key=(task,)).generate_state(16).tobytes())


def of_thread() -> dict[str, ctypes.Array[Any]]:
    """Return the memory of the calling thread's thread-local generators, by name."""
    return {name: memory for one in libraries.thread_generators for name, memory in one.memory().items()}


def begin_job(is_seeded: bool) -> States:
    """Record which generators the script has seeded, and return the states of all generators.

    `is_seeded` is whether the script has seeded `random`, which cannot be seen from its state.

    Call this before the job starts. Afterwards the generators hold the states of tasks, and libraries draw from them.
    """
    global _seeded
    states = take()
    _seeded = (
        states[0] if is_seeded else None,
        None if np.random.mtrand._rand._bit_generator.seed_seq is not None else states[1],
        {name: states[2][name] for name, one in libraries.generators.items() if one.is_seeded()},
    )
    return states


def first(seed: int, task: int) -> States:
    """Return a task's initial states: the script's seeded states, or else states derived from the job's `seed`."""
    words = np.random.SeedSequence(seed, spawn_key=(task,)).generate_state(4)
    python, numpy, others = _seeded
    return (
        random.Random(int(words[0])).getstate() if python is None else python,
        np.random.RandomState(words[1:3]).get_state() if numpy is None else numpy,
        {name: others.get(name) or one.seeded(int(words[3])) for name, one in libraries.generators.items()},
    )


class _PythonGenerator(Kind):
    """The kind of a `random.Random`."""

    levels = 4
    has_hidden_state = is_generator = True

    def parts(self, value: Any) -> Parts:
        return named(attributes_of(value))

    def content(self, value: Any) -> Any:
        return value.getstate(), attributes_of(value)

    def fill(self, value: Any, content: Any) -> None:
        value.setstate(content[0])
        set_attributes(value, attributes_of(value), content[1])

    def seed(self, value: Any, seed: int) -> None:
        value.seed(seed)


class StatefulGenerator(Kind):
    """A generator with `get_state` and `set_state`, such as a `RandomState` of NumPy."""

    levels = 2
    has_attributes = False
    has_hidden_state = True

    def content(self, value: Any) -> Any:
        """Return the state."""
        return value.get_state()

    def fill(self, value: Any, content: Any) -> None:
        """Set the state."""
        value.set_state(content)


class _RandomState(StatefulGenerator):
    is_generator = True

    def seed(self, value: Any, seed: int) -> None:
        value._bit_generator.state = type(value._bit_generator)(seed).state


class _Generator(Kind):
    """The kind of a `numpy.random.Generator`."""

    levels = 3
    has_attributes = False
    has_hidden_state = is_generator = True

    def parts(self, value: Any) -> Parts:
        return [(".bit_generator.seed_seq", value.bit_generator.seed_seq)]

    def content(self, value: Any) -> Any:
        return value.bit_generator.state

    def fill(self, value: Any, content: Any) -> None:
        value.bit_generator.state = content

    def seed(self, value: Any, seed: int) -> None:
        value.bit_generator.state = type(value.bit_generator)(seed).state


class _SeedSequence(Kind):
    """The kind of a `SeedSequence`, from which ``rng.spawn`` derives generators. Only its count of children changes."""

    levels = 1

    def content(self, value: Any) -> Any:
        return value.n_children_spawned

    def fill(self, value: Any, content: Any) -> None:
        start = {name: getattr(value, name) for name in ("entropy", "spawn_key", "pool_size")}
        exchange(value, np.random.SeedSequence(**start, n_children_spawned=content))


GENERATOR_TYPES = random.Random, np.random.RandomState, np.random.Generator

PYTHON_GENERATOR, STATEFUL_GENERATOR, GENERATOR, SEED_SEQUENCE = (
    _PythonGenerator(),
    _RandomState(),
    _Generator(),
    _SeedSequence(),
)
