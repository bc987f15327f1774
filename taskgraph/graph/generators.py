"""Seed, save and restore the streams from which the tasks draw when they use the global random generators.

Each task has a `Stream`, and so has each replicated object. Its seed follows from its name and from the job's *key*,
which comes from the script's seeds, or else from entropy. `taskgraph._native.state.generators` swaps the streams.
A stream also holds what the task's epochs have changed in `os.environ`.
"""

from __future__ import annotations

import ctypes
import random
import secrets
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import cache
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

import numpy as np

from taskgraph._native.state.generators import Region, Stream, Switch
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError
from taskgraph.graph.random_streams import generators_lock, seed_of
from taskgraph.state.objects import environment, random_state, seeds
from taskgraph.state.registry.adapter import load_adapters

_Result = TypeVar("_Result")

States = Mapping[str, Any]
"""The state of each generator by its name, in a form that any process can restore."""


class JobKey(NamedTuple):
    """What the seeds of a job's streams follow from, and whether it is entropy rather than a seed of the program."""

    number: int
    is_entropy: bool


def key_of_script(seed: int | None) -> JobKey:
    """Return the key of a job that this process is about to start, given its option ``seed``."""
    load_adapters()
    with generators_lock:
        seeded = random_state.take_seeded(with_python=seeds.is_seeded())
    if seed is None and not seeded:
        return JobKey(secrets.randbits(62), is_entropy=True)
    return JobKey(seed_of((seed or 0, *seeded)) >> 66, is_entropy=False)


class _Origin(NamedTuple):
    """The seed of a stream, and its saved states for the libraries that have not been imported yet."""

    seed: int | None
    waiting: States


class Streams:
    """The streams of one job in one process.

    Parameters
    ----------
    has_states
        If False, the streams only count the calls of their tasks, because each call gets a seed anyway.
    """

    def __init__(self, key: JobKey, *, has_states: bool) -> None:
        self.key, self._has_states = key, has_states
        self._switch = Switch(random._inst if has_states else None)
        self._known: dict[str, random_state.GlobalGenerator] = {}
        self._bits = np.random.get_bit_generator()
        self._origins = WeakKeyDictionary[Stream, _Origin]()
        self._of_driver: Stream | None = None
        self._at_end = ExitStack()

    def share_among_threads(self) -> None:
        """Let only one task run at a time, because the ranks are threads of this process."""
        self._switch.lock = generators_lock if self._has_states else None

    def stream(self, *name: int | str) -> Stream:
        """Return a new stream with the seed of a name."""
        with generators_lock:
            if self._of_driver is None:
                self._at_end.enter_context(seeds.kept() if self._has_states else ExitStack())
                self._of_driver, self._switch.idle = self._copy(None), self._copy(None)
                self.add_libraries()
            stream = self._switch.idle.call(self._copy, seed_of((self.key.number, *name)))
            self.load(stream, None, name)
            return stream

    def _copy(self, seed: int | None) -> Stream:
        self._origins[stream := Stream(self._switch)] = _Origin(seed, {})
        return stream

    def add_libraries(self) -> None:
        """Give each stream its state of the generators of the libraries that have been imported since the last call."""
        load_adapters()
        if not self._has_states or self._of_driver is None:
            return
        with generators_lock:
            for name, generator in random_state.by_name().items():
                if name not in self._known:
                    self._add(name, generator)

    def watch_environment(self, *, is_state: bool) -> None:
        """Say whether the program's changes to `os.environ` now belong to the running task."""
        environment.watch()
        environment.watchers[:] = [one for one in environment.watchers if one != self._add_environment]
        environment.watchers += [self._add_environment] if is_state and self._has_states else []

    def _add_environment(self) -> bool:
        """Swap the environment too. This waits for the first change, since it slows each switch."""
        with generators_lock:
            if self._of_driver is not None and environment.NAME not in self._known:
                first = environment.take()
                parts = environment.take, environment.restore, lambda _: environment.restore(first), dict
                self._add(environment.NAME, random_state.GlobalGenerator(*parts))
        return True

    def _add(self, name: str, generator: random_state.GlobalGenerator) -> None:
        self._known[name] = generator
        sources, running = self._sources(name, generator), self._switch.running
        first = [source.take() for source in sources]
        for stream, (seed, waiting) in list(self._origins.items()):
            if name in waiting:
                generator.restore(waiting[name])
            elif seed is not None:
                generator.seed(seed)
            stream.states.extend(source.take() for source in sources)
            for source, state in zip(sources, first, strict=True):
                source.restore(state)
        self._switch.sources.extend(sources)
        for source, state in zip(sources, running.states[-len(sources) :], strict=True):
            source.restore(state)

    def _sources(self, name: str, generator: random_state.GlobalGenerator) -> list[Any]:
        """Return the memory of a generator if the switch can copy that, which is many times as fast as its methods."""
        may_be_of_thread = self._switch.lock is not None and name not in ("random", "np.random")
        if may_be_of_thread or not (memory := generator.memory()):
            return [generator]
        memory += [_spare_of_numpy()] if name == "np.random" else []
        return [Region(ctypes.addressof(one), ctypes.sizeof(one), (one, self._bits)) for one in memory]

    def save(self, stream: Stream) -> States:
        """Return the states of a stream."""
        with generators_lock:
            states = stream.visit(lambda: {name: one.take() for name, one in self._known.items()})
        return {**self._origins[stream].waiting, **states}

    def load(self, stream: Stream, states: States | None, name: tuple[int | str, ...]) -> None:
        """Give a stream the states that `save` has returned. With None, it returns to the seed of its name."""
        seed = seed_of((self.key.number, *name))
        if states and environment.NAME in states:
            self._add_environment()
        self._origins[stream] = _Origin(seed, states or {})

        def assign() -> None:
            for one, generator in self._known.items():
                generator.restore(states[one]) if states and one in states else generator.seed(seed)
            stream.store()

        with generators_lock:
            stream.visit(assign)
        stream.has_moved = states is not None

    def check(self) -> None:
        """Raise `UsageError` if a task has replaced a generator, which the other tasks would then share with it."""
        if self._has_states and np.random.get_bit_generator() is not self._bits:
            raise UsageError("a task has called np.random.set_bit_generator: call it before the job starts")

    def call_import(self, load: Callable[[], _Result]) -> _Result:
        """Hide the draws of an import, which happens once in a process, from the task that happens to come first."""
        module = load() if self._of_driver is None else self._switch.idle.call(load)  # a rank may have no task yet
        self.add_libraries()
        return module

    def close(self) -> None:
        """Give the generators back to the driver, as it has left them."""
        with generators_lock, self._at_end:
            self.watch_environment(is_state=False)
            if self._of_driver is not None:
                self._of_driver.call(bool)


@cache
def _offset_of_spare() -> int:
    """Find where a `RandomState` keeps the second of a pair of normal variates, behind a flag that it has one."""
    probe, mark = np.random.RandomState(0), np.float64(0.123456789)
    probe.set_state((*probe.get_state()[:3], 1, mark))
    return ctypes.string_at(id(probe), type(probe).__basicsize__).index(mark.tobytes()) - 8


def _spare_of_numpy() -> ctypes.Array[Any]:
    return (ctypes.c_char * 16).from_address(id(np.random.mtrand._rand) + _offset_of_spare())
