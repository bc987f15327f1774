"""Choose which object to name when a part of the state cannot be saved, and the lines that a user can paste for it."""

from __future__ import annotations

import ctypes
import re
from collections.abc import Callable

from taskgraph._native.state.objects import PerType
from taskgraph.core.system.origin import is_of_program, is_standard
from taskgraph.state.adapter import full_name

_EXPRESSION = re.compile(r"\w+(\.\w+|\[(\d+|'\w*')\])*")


def is_pointer(cls: type) -> bool:
    """Return whether a class only wraps addresses. Many libraries share such a class, so it says nothing about one."""
    is_of_binding = cls.__module__ == "_cffi_backend" or cls.__name__ in ("SwigPyObject", "PyCapsule")
    return is_of_binding or issubclass(cls, ctypes.c_void_p | ctypes._Pointer)


def without_swig(path: str, part: object, object_at: Callable[[str], object]) -> tuple[str, object]:
    """Return the proxy in place of a raw pointer of SWIG, with its path. The program only ever sees the proxy."""
    owner = path.rpartition(".")[0]
    is_raw = type(part).__name__ == "SwigPyObject" and object_at(owner) is not None
    return (owner, object_at(owner)) if is_raw else (path, part)


def top_object(path: str, part: object, object_at: Callable[[str], object]) -> tuple[str, object]:
    """Return the object that the user knows, and its path, given a part of it that cannot be saved.

    That is the outermost object of the part's library, such as the simulation that holds the compiled fields: only it
    has the methods that write a restart file. A pointer counts as a part of the object that holds it.

    Parameters
    ----------
    object_at
        Returns the object at a path, or None.
    """
    starts = [path[: found.start()] for found in re.finditer(r"[.\[]", path)]
    owners = [(start, one) for start in starts if not is_standard(type(one := object_at(start)))]
    if is_pointer(type(part)) and owners:
        path, part = owners[-1]
    packages = packages_of(type(part))
    return next((one for one in owners if packages & packages_of(type(one[1]))), (path, part))


@PerType
def packages_of(cls: type) -> frozenset[str]:
    """Return the installed packages that define a class and its bases."""
    bases = (base for base in cls.__mro__ if not (is_standard(base) or is_of_program(base.__module__)))
    return frozenset(str(base.__module__).partition(".")[0] for base in bases)


def how_to_save(cls: type, *, is_made_in_loop: bool = False) -> str:
    """Return the registrations that save the objects of a class.

    A library's own restart file comes first, because it holds what the library's authors know to be the state.
    """
    register = _register(cls)
    if is_made_in_loop:
        return f"Before the loop, write\n    {register}, save=lambda obj: ..., make=lambda state: ...)"
    by_state = f"    {register}, save=lambda obj: ..., restore=lambda obj, state: ...)"
    if is_standard(cls):
        return f"Before the loop, write\n{by_state}"
    return (
        "If it has its own restart files, add this before the loop (with collective=True if the ranks share them)\n"
        f"    {register}, write=lambda obj, directory: ..., read=lambda obj, directory: ...)\n"
        "  or, if it can return its state,\n"
        f"{by_state}"
    )


def how_to_leave_out(cls: type, *, has_place: bool = True, subject: str = "such an object") -> str:
    """Return the alternative that follows `how_to_save`: to declare the objects of a class as scratch.

    Parameters
    ----------
    has_place
        Whether the code before the loop makes the place that refers to such an object.
    """
    scratch = "scratch=True" if has_place else "scratch=True, make=lambda: ..."
    return f"\n  or, only if the result does not depend on what {subject} holds,\n    {_register(cls)}, {scratch})"


def how_to_register(cls: type, *, is_made_in_loop: bool = False, has_place: bool = True) -> str:
    """Return all remedies for the objects of a class."""
    return how_to_save(cls, is_made_in_loop=is_made_in_loop) + how_to_leave_out(cls, has_place=has_place)


def how_to_leave_out_pointer(path: str) -> str:
    """Return the remedy for a pointer that no library's object holds. Its class would excuse those of all libraries."""
    pointer = path if _EXPRESSION.fullmatch(path) else "pointer"
    return (
        "if the result does not depend on the memory that it points to, add this where it is created\n"
        f"    tg.scratch({pointer})"
    )


def how_to_mend(top: type, parts: dict[type, str], *, is_made_in_loop: bool = False, has_place: bool = True) -> str:
    """Return the remedies for the class of a `top_object`, given the classes of its unsaved parts, each with a path."""
    (part, path), *others = parts.items()
    if is_pointer(top):
        return f"Keep it in an object that tg.register saves, or, {how_to_leave_out_pointer(path)}"
    save = how_to_save(top, is_made_in_loop=is_made_in_loop)
    if is_pointer(part) and not packages_of(top):
        return f"{save}\n  or, only {how_to_leave_out_pointer(path)}"
    if others or part is top or is_pointer(part):
        return save + how_to_leave_out(top, has_place=has_place)
    # A single part may be a work buffer, such as the plan of a transform. Leaving out its owner would lose more.
    return save + how_to_leave_out(part, has_place=has_place, subject=path)


def _register(cls: type) -> str:
    return f'tg.register("{full_name(cls)}"'
