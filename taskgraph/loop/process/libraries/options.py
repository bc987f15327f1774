"""Read and assign the options that libraries keep in compiled code, such as that of `torch.set_num_threads`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from taskgraph.loop.process.libraries.variable import Option


def _pair(getter: str) -> Callable[[Any, Any], Option]:
    return lambda module, setter: Option(getattr(module, getter), setter)


def _keywords(getter: str) -> Callable[[Any, Any], Option]:
    return lambda module, setter: Option(getattr(module, getter), lambda options: setter(**options))


def _locale(locale: Any, setter: Any) -> Option:
    call = partial(setter, locale.LC_ALL)
    return Option(call, call)


def _umask(os: Any, setter: Any) -> Option:
    def read() -> object:
        setter(mask := setter(0o077))
        return mask

    return Option(read, setter)


def _dialects(csv: Any, register: Any) -> Option:
    def read() -> object:
        dialects = {name: csv.get_dialect(name) for name in csv.list_dialects()}
        return {name: {key: getattr(one, key) for key in dir(one) if key[0] != "_"} for name, one in dialects.items()}

    def assign(dialects: dict[str, Any]) -> None:
        for name in csv.list_dialects():
            csv.unregister_dialect(name)
        for name, one in dialects.items():
            register(name, **one)

    return Option(read, assign)


def _determinism(torch: Any, setter: Any) -> Option:
    return Option(torch.get_deterministic_debug_mode, torch.set_deterministic_debug_mode)


def _thread_pools(threadpoolctl: Any, setter: Any) -> Option:
    pools = {one.filepath: one for one in threadpoolctl.ThreadpoolController().lib_controllers}
    return Option(
        lambda: {path: one.num_threads for path, one in pools.items()},
        lambda numbers: [pools[path].set_num_threads(numbers[path]) for path in pools.keys() & numbers.keys()],
    )


OPTIONS: dict[str, Callable[[Any, Any], Option]] = {
    "csv.field_size_limit": _pair("field_size_limit"),
    "csv.register_dialect": _dialects,
    "locale.setlocale": _locale,
    "os.umask": _umask,
    "socket.setdefaulttimeout": _pair("getdefaulttimeout"),
    "sys.set_int_max_str_digits": _pair("get_int_max_str_digits"),
    "sys.setrecursionlimit": _pair("getrecursionlimit"),
    "numba.set_num_threads": _pair("get_num_threads"),
    "numpy.setbufsize": _pair("getbufsize"),
    "scipy.special.seterr": _keywords("geterr"),
    "sklearn.set_config": _keywords("get_config"),
    "threadpoolctl.threadpool_limits": _thread_pools,
    "torch.autograd.set_detect_anomaly": lambda _, setter: Option(sys.modules["torch"].is_anomaly_enabled, setter),
    "torch.set_deterministic_debug_mode": _determinism,
    "torch.set_float32_matmul_precision": _pair("get_float32_matmul_precision"),
    "torch.set_flush_denormal": lambda _, setter: Option(lambda: not sys.float_info.min / 2, setter),
    "torch.set_grad_enabled": _pair("is_grad_enabled"),
    "torch.set_num_threads": _pair("get_num_threads"),
    "torch.use_deterministic_algorithms": _determinism,
}
"""By the function that assigns an option: what makes the `Option`, given the module and this function."""


def known_setters() -> dict[int, tuple[str, Callable[[], Option]]]:
    """Return the name of each such function that has been imported, and what makes its option, by its id."""
    found: dict[int, tuple[str, Callable[[], Option]]] = {}
    for path, make in OPTIONS.items():
        name, _, function = path.rpartition(".")
        if setter := getattr(sys.modules.get(name), "__dict__", {}).get(function):
            found[id(setter)] = path, partial(make, sys.modules[name], setter)
    return found


def guessed(owner: object, name: str) -> Option | None:
    """Return the option of a compiled function ``set...``, if there is a ``get...`` that returns a number or text."""
    if not name.lstrip("_").startswith("set"):
        return None
    try:
        option = Option(getattr(owner, name.replace("set", "get", 1)), getattr(owner, name))
    except Exception:  # there is none, or it needs arguments
        return None
    return option if isinstance(option.first, int | float | str) else None
