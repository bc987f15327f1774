"""Compose the advice for a part of the state that cannot be saved.

The offending part is often an internal object that the user has never seen. This module chooses the object that the
message should name, and builds the *remedies*: lines such as ``tg.register(...)`` that the user can paste.
"""

from __future__ import annotations

import ctypes
import re
from collections.abc import Callable

from taskgraph._native.state.objects import PerType
from taskgraph.core.system.origin import is_of_program, is_standard
from taskgraph.state.registry.adapter import full_name
from taskgraph.state.registry.words import words

_EXPRESSION = re.compile(r"\w+(\.\w+|\[(\d+|'\w*')\])*")


def is_pointer(cls: type) -> bool:
    """Return whether `cls` is a generic pointer type. Many libraries share such a type, so it identifies none."""
    is_of_binding = cls.__module__ == "_cffi_backend" or cls.__name__ in ("SwigPyObject", "PyCapsule")
    return is_of_binding or issubclass(cls, ctypes.c_void_p | ctypes._Pointer)


def without_swig(path: str, part: object, object_at: Callable[[str], object]) -> tuple[str, object]:
    """Return the path and the proxy object that owns `part` if that is a raw SWIG pointer, and else `path` and `part`.

    The program only ever sees the proxy.
    """
    owner = path.rpartition(".")[0]
    is_raw = type(part).__name__ == "SwigPyObject" and object_at(owner) is not None
    return (owner, object_at(owner)) if is_raw else (path, part)


def top_object(path: str, part: object, object_at: Callable[[str], object]) -> tuple[str, object]:
    """Return the path and the object that the user would recognize, given a `part` of it that cannot be saved.

    This *top object* is the outermost object on the path that comes from the same library as the part, such as the
    simulation that holds the compiled fields. Only that object has the methods that write a restart file. A pointer is
    attributed to the library of the object that holds it.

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
    """Return the advice with the `tg.register` calls that would save instances of `cls`.

    A library's own restart files are suggested first, because its authors know best what its state consists of.
    """
    register, before = _register(cls), words().before_the_loop
    if is_made_in_loop:
        return f"{before.capitalize()}, write\n    {register}, save=lambda obj: ..., make=lambda state: ...)"
    by_state = f"    {register}, save=lambda obj: ..., restore=lambda obj, state: ...)"
    if is_standard(cls):
        return f"{before.capitalize()}, write\n{by_state}"
    return (
        f"If it has its own restart files, add this {before}{words().if_shared}\n"
        f"    {register}, write=lambda obj, directory: ..., read=lambda obj, directory: ...)\n"
        "  or, if it can return its state,\n"
        f"{by_state}"
    )


def how_to_leave_out(cls: type, *, has_place: bool = True, subject: str = "such an object") -> str:
    """Return the advice to declare instances of `cls` as scratch, worded as an alternative to follow `how_to_save`.

    Parameters
    ----------
    has_place
        Whether the setup code creates the variable, attribute or item that refers to the object. If not, a restore
        needs ``make=`` to create the object.
    """
    scratch = "scratch=True" if has_place else "scratch=True, make=lambda: ..."
    return f"\n  or, only if the result does not depend on what {subject} holds,\n    {_register(cls)}, {scratch})"


def how_to_register(cls: type) -> str:
    """Return the advice for instances of `cls`: how to save them, or else how to declare them as scratch."""
    return how_to_save(cls) + how_to_leave_out(cls)


def how_to_leave_out_pointer(path: str) -> str:
    """Return the advice for a pointer that is not held by any library's object.

    It declares only this pointer as scratch. Registering its class would exempt the pointers of all libraries.
    """
    pointer = path if _EXPRESSION.fullmatch(path) else "pointer"
    return (
        "if the result does not depend on the memory that it points to, add this where it is created\n"
        f"    tg.scratch({pointer})"
    )


def how_to_mend(top: type, parts: dict[type, str], *, is_made_in_loop: bool = False, has_place: bool = True) -> str:
    """Return the advice for `top`, the class of a `top_object`.

    `parts` maps the class of each part that cannot be saved to the path of one such part.
    """
    (part, path), *others = parts.items()
    if is_pointer(top):
        return f"Keep it in an object that tg.register saves, or, {how_to_leave_out_pointer(path)}"
    save = how_to_save(top, is_made_in_loop=is_made_in_loop)
    if is_pointer(part) and not packages_of(top):
        return f"{save}\n  or, only {how_to_leave_out_pointer(path)}"
    if others or part is top or is_pointer(part):
        return save + how_to_leave_out(top, has_place=has_place)
    # A single part may be a work buffer, such as an FFT plan. Declaring its owner as scratch would lose more state.
    return save + how_to_leave_out(part, has_place=has_place, subject=path)


def _register(cls: type) -> str:
    return f'tg.register("{full_name(cls)}"'
