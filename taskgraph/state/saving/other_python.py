"""Allow for what Python itself puts into a state, when another version of it has written the checkpoint.

Nothing here has any effect on a checkpoint of this Python.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from types import ModuleType
from typing import Any

from taskgraph.core.system.origin import is_of_program
from taskgraph.core.tasks.pickled_names import is_at_module_level
from taskgraph.core.tasks.stored_code import SAVED_WITH, ForeignCode, is_from_other_python
from taskgraph.core.tasks.syntax import PYTHON
from taskgraph.errors import TaskgraphError, UsageError
from taskgraph.state.finding.digest import WITH_ITEMS
from taskgraph.state.finding.walk import Unkeepable, reach
from taskgraph.state.objects.kinds import OBJECT
from taskgraph.state.registry.attributes import attributes_of, is_found_by_name

_OF_DATA_CLASS = re.compile(r"^_(dflt_\w+|HAS_DEFAULT_FACTORY)(?=, a variable around \S+\.__init__\b)")
_OBSOLETE = re.compile(r"\.__annotat|\._(pending_removals|iterating)$")
_INTERNAL = re.compile(
    r"^global (dataclasses|reprlib)\.|^__dataclass_|, a variable around \S+\.__repr__\b|__type_params__"
)


def current_path(path: str) -> str:
    """Translate a saved path. Python 3.12 has renamed the variables that hold a data class's default factories."""
    return _OF_DATA_CLASS.sub(r"__dataclass_\1__", path) if SAVED_WITH.get("Python") == "3.11" != PYTHON else path


def is_obsolete(path: str) -> bool:
    """Return whether a path leads to a container without state that Python 3.14 no longer has.

    These are the ``__annotations__`` of a wrapper, and the notes that a weak dictionary keeps during an iteration.
    """
    return ".__dict__['__annotat" in path or (is_from_other_python() and _OBSOLETE.search(path) is not None)


def is_internal(path: str) -> bool:
    """Return whether a path may have come or gone with the version of Python, and so is not reported as an edit."""
    return is_from_other_python() and (is_obsolete(path) or _INTERNAL.search(path) is not None)


def is_same_by_name(value: Any) -> bool:
    """Return whether a value is a module, or a library's function. Its file and its docstring depend on the Python."""
    if issubclass(type(value), ModuleType):
        return is_found_by_name(value)
    names = attributes_of(value) if callable(value) and not isinstance(value, type) else {}
    is_wrapper = isinstance(names.get("__qualname__"), str) and isinstance(names.get("__module__"), str)
    return is_wrapper and not is_of_program(value.__module__) and is_at_module_level(value)


def comparable(paths: list[str], variables: Mapping[str, object], leave_out: tuple[type, ...]) -> list[str]:
    """Return those of some paths whose checksums mean the same to the Python that has saved them."""
    if not (paths and is_from_other_python()):
        return paths
    own, outer = {path for path, one in variables.items() if is_same_by_name(one)}, []
    for path, value, kind in reach(variables, leave_out):
        if type(value).__module__ == "itertools" or is_same_by_name(value):
            own.add(path)
            outer.append(path + ("." if type(value).__module__ == "itertools" else ".__"))
        elif kind is OBJECT or type(value) in (dict, list):  # its checksum has the file of each module in it
            parts = attributes_of(value).items() if kind is OBJECT else kind.parts(value)
            own.update([path, path + WITH_ITEMS] if any(is_found_by_name(one) for _, one in parts) else ())
    return [path for path in paths if path not in own and not path.startswith(tuple(outer))]


def with_pythons(refusal: str) -> str:
    """Add both versions to the refusal of an object. The older Python may save it, as it does an `itertools.tee`."""
    if not is_from_other_python():
        return refusal
    old = SAVED_WITH["Python"]
    return (
        f"{refusal}\nThis is Python {PYTHON}, and the job was saved with Python {old}, which may be able to save this "
        f"object. The saved work is kept: resume it with Python {old}"
    )


@contextmanager
def naming_pythons(owner: str, *, is_from_file: bool, is_edited: bool = False) -> Iterator[None]:
    """Turn a failure to restore the state of `owner` from another Python's checkpoint into `ForeignCode`.

    The usual reasons presume the same Python, and would blame the program or a library. They are only passed on if the
    program `is_edited`, since they may then be true.
    """
    try:
        yield
    except (ForeignCode, MemoryError):
        raise
    except Exception as error:
        is_ours = isinstance(error, UsageError | Unkeepable)
        if not (is_from_file and is_from_other_python()) or (isinstance(error, TaskgraphError) and not is_ours):
            raise
        cause = error.__cause__ if is_ours else error
        what = f"the state of {owner}"
        if isinstance(error, Unkeepable):
            what = f"{error.path.rstrip(',')}, in {what},"
        elif cause is not None:
            what += f", whose restore raises {cause!r},"
        refusal = ForeignCode.of(what, SAVED_WITH["Python"])
        if is_edited and is_ours:
            refusal = ForeignCode(f"{refusal}. The program has been edited too, which may be the cause: {error}")
        raise refusal from (None if is_ours else error)
