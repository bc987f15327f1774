"""Read and make the settings that a program gives to a library by a call, such as ``jax.config.update``."""

from __future__ import annotations

import decimal
import logging
import sys
from collections.abc import Callable
from typing import Any, NamedTuple


class LibrarySettings(NamedTuple):
    """The settings of one library. Both functions get its module.

    Attributes
    ----------
    read
        Returns the settings by name. Those that belong to a rank, such as its device, are left out.
    write
        Makes one setting, given its name and its value.
    """

    read: Callable[[Any], dict[str, Any]]
    write: Callable[[Any, str, Any], object]


def _of_jax(jax: Any) -> dict[str, Any]:
    return {name: value for name, value in jax.config.values.items() if name != "jax_default_device"}


def _of_torch(torch: Any) -> dict[str, Any]:
    is_strict = not torch.is_deterministic_algorithms_warn_only_enabled()
    return {
        "default_dtype": torch.get_default_dtype(),
        "grad_enabled": torch.is_grad_enabled(),
        "anomaly_enabled": torch.is_anomaly_enabled(),
        "deterministic_debug_mode": torch.are_deterministic_algorithms_enabled() * (1 + is_strict),
        "float32_matmul_precision": _matmul_precision(torch),
    }


def _matmul_precision(torch: Any) -> str:
    try:
        return str(torch.get_float32_matmul_precision())
    except RuntimeError:  # the program has assigned the precision of a backend instead
        return "highest"


def _of_pandas(pandas: Any) -> dict[str, Any]:
    def flat(prefix: str, options: dict[str, Any]) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for name, value in options.items():
            found |= flat(f"{prefix}{name}.", value) if isinstance(value, dict) else {prefix + name: value}
        return found

    options = pandas.options.d  # `get_option` warns of each deprecated one
    return flat("", {group: options[group] for group in ("compute", "future", "mode") if group in options})


def _of_matplotlib(matplotlib: Any) -> dict[str, Any]:
    # Its own methods would choose a backend. Until then, a marker stands for it.
    return {name: value for name, value in dict.items(matplotlib.rcParams) if type(value) is not object}


def _of_decimal(module: Any) -> dict[str, Any]:
    context = decimal.getcontext()
    names = "prec", "rounding", "Emin", "Emax", "capitals", "clamp"
    return {name: getattr(context, name) for name in names} | {"traps": dict(context.traps)}


def _of_locale(locale: Any) -> dict[str, Any]:
    return {
        name: locale.setlocale(getattr(locale, name)) for name in ("LC_COLLATE", "LC_MONETARY", "LC_NUMERIC", "LC_TIME")
    }


def _of_logging(module: Any) -> dict[str, Any]:
    """Return what `logging.basicConfig` sets."""
    handlers = []
    for one in logging.root.handlers:
        if type(one) is logging.FileHandler:
            handlers.append((one.baseFilename, one.level, one.formatter))
        elif type(one) is logging.StreamHandler and one.stream in (sys.stdout, sys.stderr):
            handlers.append(("stdout" if one.stream is sys.stdout else "stderr", one.level, one.formatter))
    return {"level": logging.root.level, "handlers": handlers}


def _set_logging(module: Any, name: str, value: Any) -> None:
    if name == "level":
        logging.root.setLevel(value)
        return
    for one in logging.root.handlers[:]:
        if type(one) in (logging.FileHandler, logging.StreamHandler):
            logging.root.removeHandler(one)
            one.close()
    for target, level, formatter in value:
        is_stream = target in ("stdout", "stderr")
        handler = logging.StreamHandler(getattr(sys, target)) if is_stream else logging.FileHandler(target, delay=True)
        handler.setLevel(level)
        handler.setFormatter(formatter)
        logging.root.addHandler(handler)


_PRINTING = "numpy._core.arrayprint"

LIBRARY_SETTINGS = {
    "decimal": LibrarySettings(_of_decimal, lambda _, name, value: setattr(decimal.getcontext(), name, value)),
    "jax": LibrarySettings(_of_jax, lambda jax, name, value: jax.config.update(name, value)),
    "locale": LibrarySettings(_of_locale, lambda one, name, value: one.setlocale(getattr(one, name), value)),
    "logging": LibrarySettings(_of_logging, _set_logging),
    "matplotlib": LibrarySettings(_of_matplotlib, lambda module, name, value: module.rcParams.update({name: value})),
    "numpy": LibrarySettings(lambda np: np.geterr(), lambda np, name, value: np.seterr(**{name: value})),
    _PRINTING: LibrarySettings(
        lambda one: one.get_printoptions(),
        lambda one, name, value: one.set_printoptions(**one.get_printoptions() | {name: value}),
    ),
    "pandas": LibrarySettings(_of_pandas, lambda pandas, name, value: pandas.set_option(name, value)),
    "sklearn": LibrarySettings(lambda one: one.get_config(), lambda one, name, value: one.set_config(**{name: value})),
    "sys": LibrarySettings(
        lambda _: {"recursionlimit": sys.getrecursionlimit()}, lambda _, name, value: sys.setrecursionlimit(value)
    ),
    "torch": LibrarySettings(_of_torch, lambda torch, name, value: getattr(torch, f"set_{name}")(value)),
}
"""By the name of the module."""

WITHOUT_EFFECT = "logging", "matplotlib", "sys", _PRINTING
"""A change of these modules' settings does not make recorded results outdated."""
