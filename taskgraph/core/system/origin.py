"""Tell what belongs to the user's program, and what to a library or to Python."""

from __future__ import annotations

import json
import os
import sys
import threading
import types
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit
from weakref import WeakKeyDictionary

from taskgraph._native.state.objects import PerType, forget_all
from taskgraph.core.tasks.pickled_names import is_at_module_level

REPLACEMENTS: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
"""Our functions that a job puts in place of others, each with the name of that place. The program may hold them."""

ORIGINALS: dict[Any, Any] = {}
"""The originals of those among them that a function finds only when it is restarted."""


def imported(name: str) -> Any:
    """Return what a dotted name stands for, or None if it has not been imported. This imports nothing."""
    if name in sys.modules or "." not in name:
        return sys.modules.get(name)
    owner, _, last = name.rpartition(".")
    return getattr(imported(owner), "__dict__", {}).get(last)


def is_of_program(module: str | None) -> bool:
    """Tell whether a module belongs to the user's program, and not to a library. Code run by `exec` may have none."""
    if not isinstance(module, str):  # a compiled metaclass has a descriptor there
        return False
    if module == "__main__" or module.partition(".")[0] in _own_packages:
        return True
    file = getattr(sys.modules.get(module), "__file__", None) or ""
    if file and not os.path.isabs(file) and "." in module:  # a library may name a file that does not exist
        return is_of_program(module.rpartition(".")[0])
    is_ours = module.startswith("taskgraph") or module == "_cyutility"  # Cython registers it under this name too
    return bool(file) and not is_ours and not is_library(file)


_own_packages: set[str] = set()
"""The packages of the functions and tasks that jobs run. They belong to the program even if they were installed."""


def package_of(code: Any) -> str:
    """Return the package that defines a function or a class. Empty: it is ours, Python's, or none."""
    while isinstance(code, partial):
        code = code.func
    module = getattr(code, "__module__", None) or ""
    if module == "__main__":  # as by ``python -m``
        module = getattr(getattr(sys.modules[module], "__spec__", None), "parent", None) or module
    package = str(module).partition(".")[0]
    return "" if package == "taskgraph" or package in sys.stdlib_module_names else package


def add_package_of(code: object) -> None:
    """Let the package of a function or a class belong to the program."""
    if (package := package_of(code)) and package not in _own_packages:
        was_library = not is_of_program(package)
        _own_packages.add(package)
        _of_libraries.clear()
        if was_library:
            forget_all()


def is_of_library(value: object) -> bool:
    """Return whether a function belongs to a library. A walk does not enter its closure (`enclosed`)."""
    if not isinstance(value, types.FunctionType) or not is_library(value.__code__.co_filename):
        return False
    return str(value.__globals__.get("__name__")).partition(".")[0] not in _own_packages


def is_generated(value: object) -> bool:
    """Return whether a function belongs to no imported module, because `exec` has made it, as for a formula."""
    if type(value) is not types.FunctionType or is_of_program(value.__module__):
        return False
    module = sys.modules.get(str(value.__globals__.get("__name__")))
    return getattr(module, "__dict__", None) is not value.__globals__


@PerType
def is_standard(cls: type) -> bool:
    """Tell whether a class belongs to Python itself."""
    return str(cls.__module__).partition(".")[0] in sys.stdlib_module_names


def is_class_of_function(value: object) -> bool:
    """Tell whether a function of the program has made a class, which it makes again after a restart."""
    return isinstance(value, type) and is_made_by_function(value)


@PerType
def is_made_by_function(cls: type) -> bool:
    """Tell the same of what surely is a class."""
    is_own = is_of_program(cls.__module__) or cls.__module__ == "types"  # there Python 3.11 makes data classes
    return is_own and not is_at_module_level(cls)


def runs_program(thread: threading.Thread) -> bool:
    """Tell whether the program itself has started a thread, to run one of its functions."""
    function = getattr(thread, "_target", None) or type(thread).run
    return isinstance(function, types.FunctionType | types.MethodType) and is_of_program(function.__module__)


WITH_OWN_FILES = {"taskgraph", "multiprocessing", "logging", "importlib"}
"""Packages and modules that open and look for files of their own. Adapters add theirs."""

_OF_LOOPS = "variables", "outputs", "run.sandbox", "run.process", "run.adapters"
_BETWEEN = "taskgraph.state.", "taskgraph.adapters.", *(f"taskgraph.loops.{name}." for name in _OF_LOOPS)
"""Our functions that the program calls in place of those of Python."""


def has_own_files(module: str) -> bool:
    """Return whether a module opens files for itself, and not for the program that has called it."""
    return not WITH_OWN_FILES.isdisjoint((module, module.partition(".")[0])) and not module.startswith(_BETWEEN)


def frame_of_program() -> types.FrameType | None:
    """Return the frame of the program that has called this function, perhaps through a library.

    None: a library has called it for itself, or another thread.
    """
    if threading.get_ident() in _own_work:
        return None
    frame: types.FrameType | None = sys._getframe(1)
    while frame is not None and not is_of_program(module := str(frame.f_globals.get("__name__"))):
        if has_own_files(module):
            return None
        frame = frame.f_back
    return frame


_own_work: set[int] = set()
"""The threads that look at files for taskgraph itself."""


def is_own_work() -> bool:
    """Return whether this thread is within `own_work`."""
    return threading.get_ident() in _own_work


@contextmanager
def own_work() -> Iterator[None]:
    """Attribute this thread's actions inside the context, such as reading a file, to taskgraph and not the program."""
    thread = threading.get_ident()
    is_first = thread not in _own_work
    _own_work.add(thread)
    try:
        yield
    finally:
        if is_first:
            _own_work.discard(thread)


journal_pauses: list[Callable[[], AbstractContextManager[None]]] = []
"""A journal sees every change to a file, even within `own_work`. Each of these hides a thread's changes from one."""


@contextmanager
def own_changes() -> Iterator[None]:
    """Keep this thread's changes to taskgraph's files, which may lie among the program's, from being rolled back."""
    with ExitStack() as stack:
        for pause in journal_pauses:
            stack.enter_context(pause())
        yield


_STANDARD = os.path.dirname(os.__file__)
_PACKAGES = ("/site-packages/", "/dist-packages/")


def is_installed(file: str) -> bool:
    """Tell by its path alone whether a file lies among installed packages, or belongs to Python."""
    return file.startswith(_STANDARD) or any(part in file for part in _PACKAGES)


def is_of_installed_library(file: str) -> bool:
    """Tell whether a file lies among installed packages, and in none that belongs to the program."""
    package = file.rpartition("-packages/")[2].partition("/")[0].partition(".")[0]
    return is_installed(file) and not is_of_program(package)


def distributions_in(directory: str, endings: tuple[str, ...] = (".dist-info",)) -> list[str]:
    """Return the names of the metadata folders in a directory, such as ``numpy-2.1.0.dist-info``. Raises `OSError`.

    Every rank asks at its start. `importlib.metadata` takes over 10 ms to import, and 1 ms to tell each version.
    """
    with own_work():
        return [name for name in os.listdir(directory) if name.lower().endswith(endings)]


def name_and_version(distribution: str) -> tuple[str, str]:
    """Return the name in lower case and the version of one of `distributions_in`."""
    name, _, version = distribution.removesuffix(".dist-info").partition("-")
    return name.lower(), version


@lru_cache(10_000)
def is_library(file: str) -> bool:
    """Tell whether a file was installed. ``pip install --target`` leaves `.dist-info` beside a package."""
    for part in _PACKAGES:
        site, found, name = file.rpartition(part)
        if found:
            return name.partition("/")[0] not in _installed_from_sources(site + found)
    if file.startswith(_STANDARD):
        return True
    with own_work(), suppress(OSError):  # it may be no file, such as "<string>"
        directory = os.path.dirname(os.path.abspath(file))
        while os.path.exists(os.path.join(directory, "__init__.py")):
            directory = os.path.dirname(directory)
        # A namespace package has no ``__init__.py``.
        above = [] if directory in sys.path else [one for one in sys.path[1:] if directory.startswith(f"{one}/")]
        places = [directory, *filter(None, above)]
        return any(map(distributions_in, places))
    return False


@lru_cache(100)
def _installed_from_sources(site: str) -> frozenset[str]:
    """Return the packages and modules that pip has installed from a directory of this machine: those of the user.

    A package with compiled code does not count. It may be a library that was built here.
    """
    found: set[str] = set()
    paths: list[Path] = []
    with own_work(), suppress(OSError):
        records = (f"{site}/{name}/direct_url.json" for name in distributions_in(site))
        paths = [Path(record) for record in records if os.path.exists(record)]
    for path in paths:
        with own_work(), suppress(OSError, ValueError, KeyError):
            origin = json.loads(path.read_text(encoding="utf-8"))
            files = [row.partition(",")[0] for row in path.with_name("RECORD").read_text(encoding="utf-8").splitlines()]
            is_here = "dir_info" in origin and os.path.isdir(unquote(urlsplit(origin["url"]).path))
            if is_here and not any(name.endswith(".so") for name in files):
                found |= {name.partition("/")[0] for name in files if name.endswith(".py")}
    return frozenset(found)


_of_libraries: dict[str, int] = {}
"""The ids of the modules that `source_files` has passed over. Each job asks several times, about thousands of them."""


def possible_modules() -> dict[str, types.ModuleType]:
    """Return the imported modules, without those that are known to belong to libraries."""
    known = _of_libraries.get
    return {name: module for name, module in sys.modules.copy().items() if known(name) != id(module)}


def source_files(modules: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield the name and the absolute path of each module that belongs to the program."""
    for name in modules:
        module = sys.modules.get(name)
        if _of_libraries.get(name) == id(module):
            continue
        if not is_of_program(name):
            if getattr(module, "__spec__", None) is not None:  # else its file may still be set
                _of_libraries[name] = id(module)
            continue
        path = getattr(module, "__file__", None)
        if isinstance(path, str) and not name.startswith("__editable__"):  # pip's finder of a package
            yield name, os.path.abspath(path)
