"""Seed, save and watch the global generators of random numbers, and give each task of a loop its own copy of them.

If the script has seeded a generator, for example by ``np.random.seed(42)``, each task starts with that state, as each
process of an MPI program does. Otherwise each task has its own seed, which depends on the seed of the job.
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
from typing import Any, NamedTuple, cast

import numpy as np

from taskgraph._native.state.interpreter import exchange
from taskgraph.core.tasks.pickled_names import THIRD_GENERATOR
from taskgraph.state.adapter import Generators, GeneratorsOfDevices, ThreadGenerators, libraries
from taskgraph.state.attributes import attributes_of, named, set_attributes
from taskgraph.state.kind import Kind, Parts

States = tuple[Any, Any, Any]
"""The states of `random` and `np.random`, and a dictionary with those of other libraries, as checkpoints store them.
A loop saves the generators of its thread as variables (`of_thread`), since another thread may switch its states."""


class _Watched:
    """A generator of the process. Its state is slow to read and to set, and most tasks rarely draw from it.

    So its memory is compared with that after the last call.

    Parameters
    ----------
    memory
        The memory of the generator. It changes with each draw, except for the second of two normal variates, which are
        made together.
    variate
        Returns something that differs if such a second variate is kept.
    get, set_
        The functions that return and set the state.
    has_variate
        Returns whether a state contains a second variate.
    write
        Sets a state without a second variate by writing to the memory, if that is faster.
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
        """Whether the generator is in the state of the last call for sure."""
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
    """Return the generator of `np.random`, given its bit generator, which the program may replace."""
    if not isinstance(generator, np.random.MT19937):
        return _Watched(
            (ctypes.c_char * 0)(), lambda: None, np.random.get_state, np.random.set_state, lambda state: True
        )
    memory = (ctypes.c_uint32 * 625).from_address(generator.ctypes.state_address)
    words = np.asarray(memory)

    def write(state: Any) -> None:
        words[:624], words[624] = state[1], state[2]

    of_state: Any = np.random.mtrand._rand  # the object keeps the variate itself
    start = object.__basicsize__
    kept = (ctypes.c_char * (type(of_state).__basicsize__ - start)).from_address(id(of_state) + start)
    return _Watched(
        memory, lambda: bytes(kept), np.random.get_state, np.random.set_state, lambda state: bool(state[3]), write
    )


_PYTHON = _watch_python()


def _numpy() -> _Watched:
    return _watch_numpy(np.random.mtrand._rand._bit_generator)


_seeded: States = (None, None, {})
"""The states that the script has given to the generators before the job. None: it has not seeded this one."""


def of_process() -> dict[str, object]:
    """Return the generators of the process, of which each task has its own copy, by path."""
    own: dict[str, object] = {"random._inst": random._inst, "np.random.mtrand._rand": np.random.mtrand._rand}
    for one in libraries.generators.values():
        own |= one.objects()
    return own


def is_of_process(value: object) -> bool:
    """Return whether an object is one of these generators."""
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


class _Global(NamedTuple):
    """One entry of the list of global generators.

    Attributes
    ----------
    take, restore
        Return and set the state.
    seed
        Seeds it with a number of 128 bits.
    positions
        Returns something that changes with each draw, by the name that users know.
    """

    take: Callable[[], Any]
    restore: Callable[[Any], None]
    seed: Callable[[int], None]
    positions: Callable[[], dict[str, object]]


_BUILT_IN = (
    _Global(  # before `random`, whose state its seeding overwrites
        lambda: _numpy().take(),
        lambda state: _numpy().restore(state),
        # `random` is a Mersenne Twister too, and would give the same numbers for one seed.
        lambda seed: _seed_numpy(seed | 1 << 128),
        lambda: {"np.random": pickle.dumps(_numpy().take())},
    ),
    _Global(_PYTHON.take, _PYTHON.restore, lambda seed: random.seed(seed), lambda: {"random": _PYTHON.take()}),
)


def _of_library(name: str, one: Generators) -> _Global:
    several = cast(GeneratorsOfDevices, one)
    return _Global(
        one.take,
        one.restore,
        lambda seed: several.seed(seed >> 65) if hasattr(one, "seed") else one.restore(one.seeded(seed >> 96)),
        several.positions if hasattr(one, "positions") else lambda: {name: pickle.dumps(one.take())},
    )


def _of_calling_thread(one: ThreadGenerators) -> _Global:
    def take() -> dict[str, object]:
        return {name: bytes(memory) for name, memory in one.memory().items()}

    def restore(states: dict[str, bytes]) -> None:
        for name, memory in one.memory().items():
            if name in states:
                ctypes.memmove(memory, states[name], len(states[name]))

    return _Global(take, restore, lambda seed: one.seed(blake2b(seed.to_bytes(16, "little")).digest()), take)


def _all() -> list[_Global]:
    """Return all global generators that code in the calling thread can draw from."""
    return [
        *_BUILT_IN,
        *starmap(_of_library, libraries.generators.items()),
        *map(_of_calling_thread, libraries.thread_generators),
    ]


def positions() -> dict[str, object]:
    """Return something that changes with each draw, for each global generator by its name."""
    return {name: position for one in _all() for name, position in one.positions().items()}


def quick_positions() -> dict[str, object]:
    """Do the same as `positions` in a few microseconds. The result is only comparable within this process."""
    numpy = _numpy()
    found: dict[str, object] = {
        "np.random": numpy._content() if numpy.memory else pickle.dumps(numpy.take()),
        "random": _PYTHON._content(),
    }
    for one in _all()[len(_BUILT_IN) :]:
        found |= one.positions()
    return found


def just_seeded() -> set[str]:
    """Return the generators from which nothing has been drawn since their last seed, as far as their states show that.

    Seeding leaves a pattern in the first words of a Mersenne Twister, which its first draw overwrites. That of
    `np.random` is only recognized after a seed that is one integer.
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


def seeded_by_script() -> set[str]:
    """Return the names of the generators that `begin_job` has found seeded."""
    python, numpy, others = _seeded
    return {name for name, state in {"random": python, "np.random": numpy, **others}.items() if state is not None}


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
    """Seed `np.random` with the five words of a number. This overwrites the state of `random`.

    NumPy takes longer to check an array of words than to seed itself. `random` derives the same state from them.
    """
    if memory := _numpy().memory:
        np.random.seed(0)  # resets the position, and drops a second normal variate
        random.seed(seed)
        ctypes.memmove(memory, ctypes.addressof(_PYTHON.memory) + 4, 4 * 624)  # CPython stores the position first
    else:
        np.random.seed(np.frombuffer(seed.to_bytes(20, "little"), "<u4"))


def seed_thread(states: States, task: int) -> None:
    """Seed the generators that each thread has for itself, given the states that its task starts with."""
    for one in libraries.thread_generators:
        one.seed(np.random.SeedSequence(states[0][1][:8], spawn_key=(task,)).generate_state(16).tobytes())


def of_thread() -> dict[str, ctypes.Array[Any]]:
    """Return the memory of the generators of this thread (`seed_thread`), by name."""
    return {name: memory for one in libraries.thread_generators for name, memory in one.memory().items()}


def begin_job(is_seeded: bool) -> States:
    """Remember how the script has seeded the generators. Return their states.

    `is_seeded` tells whether it has seeded `random`, whose state does not show that.

    Call this before the job. Later the generators have the states of tasks, and libraries draw from them.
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
    """Return the states that a task starts with: those of the script, or some that follow from the job's seed."""
    words = np.random.SeedSequence(seed, spawn_key=(task,)).generate_state(4)
    python, numpy, others = _seeded
    return (
        random.Random(int(words[0])).getstate() if python is None else python,
        np.random.RandomState(words[1:3]).get_state() if numpy is None else numpy,
        {name: others.get(name) or one.seeded(int(words[3])) for name, one in libraries.generators.items()},
    )


class _PythonGenerator(Kind):
    """A generator of random numbers of the module `random`."""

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
    """A generator of random numbers of NumPy."""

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
    """What ``rng.spawn`` makes new generators from. Its only state is how many it has made."""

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
