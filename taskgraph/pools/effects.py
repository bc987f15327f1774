"""Watch what a call does besides returning a result.

Its draws decide how its record is found. Its changes to copies are lost, unlike with the built-in `map`, which calls
for a warning.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from taskgraph.pools.calls import name_of
from taskgraph.pools.generators import codes_within, is_own_generator, state_of
from taskgraph.pools.input_files import ReadFiles
from taskgraph.pools.messages import CallEffects
from taskgraph.pools.pickling import CACHED_FUNCTION, CallContents, digest_of_array
from taskgraph.pools.sources import own_modules
from taskgraph.state import random_state
from taskgraph.state.emptied_files import collect_writes

SPAWN = "Give each call its own generator, as in pool.map(f, items, np.random.default_rng(seed).spawn(len(items)))"

_WARNINGS = {
    "copied generator": "each call of {function} draws from its own copy of the generator {name}, so the random "
    f"numbers repeat. {SPAWN}",
    "lasting generator": "calls of {function} draw from the generator {name}, which starts anew in each process and on "
    f"a resume. If it has a fixed seed, the random numbers repeat. {SPAWN}",
    "variable": "a call of {function} has changed its own copy of the global variable {name}, which neither main nor "
    "other calls see. Return the value, or set it once for each process in initializer=",
    "cache": "the cache of {name} is empty at the start of each call of {function}. To compute a value once for each "
    "process, assign it to a global variable in initializer=",
}
_CONTAINERS = list, dict, set


class EffectWatch:
    """Watches the calls of one process, given the script's variables that the initializer has set.

    `files` is None if no later run can use the results.

    Attributes
    ----------
    effects
        Those of the last call, or None if it had none.
    """

    def __init__(self, initialized: Mapping[str, Any], files: ReadFiles | None) -> None:
        self._initialized, self._files = initialized, files
        self._lasting: dict[str, tuple[Any, object]] = {}
        """The generators that outlive a call, with their states."""
        self._modules = 0
        self._warned: set[str] = set()
        self.effects: CallEffects | None = None

    def call(self, function: Callable[[], Any], contents: CallContents, namespaces: Sequence[dict[str, Any]]) -> Any:
        """Call a function whose generators have just been seeded."""
        self._look_at_lasting_generators()
        positions, states = random_state.quick_positions(), list(map(state_of, contents.generators))
        variables = [
            (namespace, name, value, len(value) if issubclass(type(value), _CONTAINERS) else None)
            for namespace in namespaces
            for name, value in namespace.items()
            if name[:2] != "__"
        ]
        written: set[str] = set()
        collect_writes(written)
        try:
            if self._files is None:
                return function()
            with self._files.watching():
                return function()
        finally:
            collect_writes(None)
            advanced, named, losses = [], {}, list(self._losses(contents, variables))
            if states:
                advanced = [at for at, state in enumerate(states) if state_of(contents.generators[at]) != state]
                named = _names_of([contents.generators[at] for at in advanced], namespaces)
                losses += [("copied generator", name) for name in named.values()]
            drew = _drawn_since(positions)
            inputs = {} if self._files is None else self._files.inputs
            written.update(() if self._files is None else self._files.outputs)  # such as those of a subprocess
            if drew or advanced or inputs or written or losses or contents.mapped:
                self.effects = CallEffects(
                    drew,
                    tuple(at for at in advanced if id(contents.generators[at]) not in named),
                    tuple(path for path in written if "__pycache__" not in path and os.path.isfile(path)),
                    tuple(self._warnings(losses, name_of(function))),
                    any(one.flags.writeable and digest_of_array(one) != digest for one, digest in contents.mapped),
                    inputs,
                )

    def _look_at_lasting_generators(self) -> None:
        if len(sys.modules) != self._modules:
            self._modules = len(sys.modules)
            variables = dict(self._initialized)
            for module in own_modules():
                variables |= {f"{module}.{name}": one for name, one in vars(sys.modules[module]).items()}
            self._lasting = {name: (one, None) for name, one in variables.items() if is_own_generator(one)}
        if self._lasting:  # under plain `python`, main may have drawn from them
            self._lasting = {
                name: (one, state_of(one)) for name, (one, _) in self._lasting.items() if name not in self._warned
            }

    def _losses(
        self, contents: CallContents, variables: Sequence[tuple[dict[str, Any], str, Any, int | None]]
    ) -> Iterator[tuple[str, str]]:
        """Yield the kind of warning and the name for each change that later calls will not see as they should."""
        for name, (generator, state) in self._lasting.items():
            if state_of(generator) != state:
                yield "lasting generator", name
        for namespace, name, old, length in variables:
            is_resized = length is not None and len(old) != length and name not in self._initialized
            if is_resized or namespace.get(name) is not old:
                yield "variable", name
        for definition in contents.definitions:
            if type(definition) is CACHED_FUNCTION and _has_lost_cache(definition):
                yield "cache", name_of(definition)

    def _warnings(self, losses: Sequence[tuple[str, str]], function: str) -> Iterator[tuple[str, str]]:
        for kind, name in losses:
            if name not in self._warned:
                self._warned.add(name)
                yield name, _WARNINGS[kind].format(function=function, name=name)


def _names_of(objects: Sequence[Any], namespaces: Sequence[dict[str, Any]]) -> dict[int, str]:
    ids = set(map(id, objects))
    return {id(value): name for namespace in namespaces for name, value in namespace.items() if id(value) in ids}


def _has_lost_cache(cached: Any) -> bool:
    """Return whether a call has filled a cache. That of a recursive function does its job within one call."""
    code = getattr(cached.__wrapped__, "__code__", None)
    is_recursive = code is not None and any(code.co_name in one.co_names for one in codes_within(code))
    return bool(cached.cache_info().currsize) and not is_recursive


def _drawn_since(positions: dict[str, object]) -> tuple[str, ...]:
    if (now := random_state.quick_positions()) == positions:
        return ()
    return tuple({name.partition(" on ")[0] for name in now if now[name] != positions.get(name)})
