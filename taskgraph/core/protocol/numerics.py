"""What decides the last bits of a computation besides the program, and how to describe a difference in it."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class Library:
    """A numeric library as one process has loaded it.

    Attributes
    ----------
    kernels
        The instruction sets that it has chosen for this CPU.
    variable, control
        The environment variable that overrides this choice, and whether its value selects a kernel or disables some.
    age
        Orders the kernels of one library: CPUs can also run those with a higher number.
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
    """Describe each difference, with the setting that would remove it. Libraries count only where they are loaded.

    Parameters
    ----------
    places
        By a phrase such as ``"on host a"``. The first one is the reference.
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
    """Return each value with its places, or an empty string if all are equal."""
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
