"""Describe the differences between processes that can change the last bits of a floating-point result.

The same program gives the same bits only with the same number of threads, the same versions of its numeric libraries,
and the same *kernels*: the CPU-specific code paths that a library selects at run time. This module compares these
settings, and suggests how to make them equal.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Literal

from taskgraph.data_classes import dataclass


@dataclass(frozen=True, slots=True)
class Library:
    """A numeric library as one process has loaded it.

    Attributes
    ----------
    kernels
        The instruction sets that the library has selected for this CPU.
    variable, control
        The environment variable that overrides this selection, and whether its value names the kernel to use or the
        kernels to disable.
    age
        Orders the kernels of one library, with higher numbers for older ones. A CPU can also run older kernels than its
        own.
    """

    name: str
    version: str = ""
    kernels: tuple[str, ...] = ()
    variable: str = ""
    control: Literal["selects", "disables"] = "selects"
    age: int = 0


@dataclass(frozen=True, slots=True)
class Numerics:
    """The number of threads of a process, and its libraries."""

    threads: int
    libraries: tuple[Library, ...] = ()


def differences(places: Mapping[str, Numerics], *, thread_setting: str, with_versions: bool = True) -> list[str]:
    """Describe each difference between some processes, together with the setting that would remove it.

    A library is compared only among the processes that have loaded it.

    Parameters
    ----------
    places
        The settings of each process, keyed by a phrase that identifies it in a message, such as ``"on host a"``. The
        first entry is the reference whose values are recommended.
    thread_setting
        The option or variable that sets the number of threads.
    """
    found = []
    if listed := _listed({place: str(one.threads) for place, one in places.items()}):
        found.append(f"the number of threads is {listed} (set {thread_setting}={next(iter(places.values())).threads})")
    by_name: dict[str, dict[str, Library]] = {}
    for place, numerics in places.items():
        for library in numerics.libraries:
            by_name.setdefault(library.name, {})[place] = library
    for name, copies in by_name.items():
        libraries = list(copies.values())
        if listed := _listed({place: one.version for place, one in copies.items()}):
            if with_versions:
                found.append(f"{name} has version {listed} (install {libraries[0].version})")
        elif listed := _listed({place: "+".join(one.kernels) or "baseline" for place, one in copies.items()}):
            found.append(f"{name} uses the kernels {listed} ({_common_kernels(libraries)})")
    return found


def _listed(values: Mapping[str, str]) -> str:
    """Return a phrase that says which value occurs in which places, or an empty string if all values are equal."""
    places: dict[str, list[str]] = {}
    for place, value in values.items():
        places.setdefault(value, []).append(place)
    return ", but ".join(f"{value} {' and '.join(some)}" for value, some in places.items()) if len(places) > 1 else ""


def _common_kernels(libraries: Sequence[Library]) -> str:
    """Return the setting under which all copies of a library use the kernels of the oldest CPU."""
    oldest = max(libraries, key=lambda library: library.age)
    if not oldest.variable:
        return "use CPUs of one type"
    kernels: Collection[str] = oldest.kernels
    if oldest.control == "disables":
        each = [set(library.kernels) for library in libraries]
        kernels = sorted(set.union(*each) - set.intersection(*each))
    return f"set {oldest.variable}={','.join(kernels)} for the whole run"
