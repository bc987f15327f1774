"""numba: compiled functions draw from generators that each thread has for itself, and that no script can seed.

Tested with 0.68.
"""

from __future__ import annotations

import ctypes
from collections.abc import MutableMapping, MutableSequence
from typing import Any

import numpy as np

from taskgraph.adapters import Kind, declare, declare_package, imported, register_thread_generators

_STATE = ctypes.c_ubyte * 2520
"""The memory of a generator, `rnd_state_t`."""


def _pointers() -> dict[str, int]:
    helper = imported("numba._helperlib")
    return {"np.random": helper.rnd_get_np_state_ptr(), "random": helper.rnd_get_py_state_ptr()} if helper else {}


def _seed(seeds: bytes) -> None:
    for pointer, seed in zip(_pointers().values(), (seeds[:32], seeds[32:]), strict=False):
        imported("numba._helperlib").rnd_seed(pointer, seed)


def _memory() -> dict[str, Any]:
    return {f"{name} of numba": _STATE.from_address(pointer) for name, pointer in _pointers().items()}


class _JitClass(Kind):
    """An instance of a `jitclass`, whose fields are its state. Its arrays are filled in place if they still fit."""

    is_given = True

    def content(self, value: Any) -> Any:
        fields = {name: getattr(value, name) for name in value._numba_type_.struct}
        return {name: _plain(one) for name, one in fields.items()}

    def fill(self, value: Any, content: Any) -> None:
        for name, saved in content.items():
            now = getattr(value, name)
            if _is_jitclass(type(now)):
                self.fill(now, saved)
            elif isinstance(now, np.ndarray) and now.shape == saved.shape:
                now[...] = saved
            elif _is_typed(type(now)):
                _Typed().fill(now, saved)
            else:
                setattr(value, name, saved.copy() if isinstance(saved, np.ndarray) else saved)


class _Typed(Kind):
    """A typed list or dictionary."""

    is_given = True

    def content(self, value: Any) -> Any:
        return _plain(value)

    def fill(self, value: Any, content: Any) -> None:
        if len(value):
            value.clear()
        for item in content:
            value.__setitem__(item, content[item]) if isinstance(content, dict) else value.append(item)


def _is_typed(cls: type) -> bool:
    return cls.__module__ in ("numba.typed.typedlist", "numba.typed.typeddict")


def _plain(field: Any) -> object:
    if _is_jitclass(type(field)):
        return _JitClass().content(field)
    if isinstance(field, MutableMapping):
        return dict(field)
    return list(field) if isinstance(field, MutableSequence) else field


def _is_jitclass(cls: type) -> bool:
    return cls.__module__ == "numba.experimental.jitclass.boxing"


declare(_is_jitclass, in_graphs=_JitClass(), made_by="numba.experimental.jitclass.base.JitClassType.__call__")
declare(_is_typed, in_graphs=_Typed())
declare("numba.core.dispatcher.Dispatcher", in_graphs=Kind())
register_thread_generators(memory=_memory, seed=_seed)
declare_package("numba", has_own_files=True)
