"""Act on a module between its import and its first use."""

from __future__ import annotations

import sys
from collections.abc import Callable, Container
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from taskgraph.core.system.origin import is_library


class ImportHook:
    """A context that calls a function after the import of a module of the program, or of one that `names` has.

    An import within such an import only counts once the outer one has ended, since the modules may need each other.
    """

    def __init__(self, then: Callable[[list[str]], object], names: Container[str] = ()) -> None:
        self._then, self._names = then, names
        self._depth = 0
        self._imported: list[str] = []

    def __enter__(self) -> None:
        sys.meta_path = [self, *sys.meta_path]  # a new list, since another thread may be going through the old one

    def __exit__(self, *error: object) -> None:
        sys.meta_path = [finder for finder in sys.meta_path if finder is not self]

    def find_spec(self, name: str, path: Any = None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return what the later finders do, with a loader that reports back."""
        finders = sys.meta_path
        for finder in finders[finders.index(self) + 1 :] if self in finders else ():
            if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)) is not None:
                is_own = spec.has_location and not name.startswith("taskgraph") and not is_library(str(spec.origin))
                if (is_own or name in self._names) and hasattr(spec.loader, "exec_module"):
                    spec.loader = _Loader(spec.loader, self)  # type: ignore[assignment]
                return spec
        return None

    def execute(self, loader: Any, module: ModuleType) -> None:
        """Run the code of a module."""
        name = module.__name__
        self._depth += 1
        try:
            loader.exec_module(module)
            self._imported.append(name)
            while self._depth == 1 and self._imported:  # the function may import further modules
                names, self._imported = self._imported, []
                self._then([one for one in names if one in sys.modules])
        finally:
            self._depth -= 1


class _Loader:
    def __init__(self, loader: Any, hook: ImportHook) -> None:
        self._loader, self._hook = loader, hook

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        module.__loader__ = module.__spec__.loader = self._loader
        self._hook.execute(self._loader, module)
