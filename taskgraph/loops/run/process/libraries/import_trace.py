"""Tell which variables of libraries an import changes, while a task goes on in another thread and changes some too.

A change is the import's if it happens while the importing thread runs code that names the variable and may change it:
a call of such a function, or such a line of a module.
"""

from __future__ import annotations

import re
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from types import CodeType, FrameType
from typing import Any

from taskgraph.loops.run.process.private import PrivateValues
from taskgraph.state.cpython.use import names_by_line, use_of


class ImportTrace:
    """Calls `on_change` with the frame, the path, and the contents before and after. `homes` has each path's module."""

    def __init__(
        self, private: PrivateValues, homes: Mapping[str, str], on_change: Callable[[FrameType, str, Any, Any], None]
    ) -> None:
        self._private, self._on_change = private, on_change
        self._paths: dict[object, list[str]] = defaultdict(list)  # by a word of the path, and by the object's id
        for path, home in homes.items():
            for key in id(private.objects[path]), *re.findall(r"\w+", path.removeprefix(home)):
                self._paths[key].append(path)
        self._before: dict[FrameType, dict[str, Any]] = {}
        self._writing: set[FrameType] = set()
        self._lines: dict[CodeType, dict[int | None, list[str]]] = {}

    @contextmanager
    def of_this_thread(self) -> Iterator[None]:
        """Trace the calling thread."""
        former = sys.gettrace()
        sys.settrace(self._called if self._paths else former)
        try:
            yield
        finally:
            sys.settrace(former)

    def _called(self, frame: FrameType, event: str, _: object) -> Any:
        code = frame.f_code
        if frame.f_back in self._before and _may_write(code):  # it may have been passed the variable
            self._writing.add(frame.f_back)
        if not (paths := self._named(frame, (*code.co_names, *code.co_freevars, code.co_name))):
            return None
        if code.co_name != "<module>":
            frame.f_trace_lines = False
            self._begin(frame, paths)
        elif code not in self._lines:
            self._lines[code] = names_by_line(code)
        return self._went_on

    def _went_on(self, frame: FrameType, event: str, _: object) -> Any:
        if event != "exception":
            before = self._before.pop(frame, {})
            for path in before if frame in self._writing or (before and _may_write(frame.f_code)) else ():
                if self._private.differs(path, before[path]):
                    self._on_change(frame, path, before[path], self._private.content_of(path))
            self._writing.discard(frame)
        if event == "line" and (paths := self._named(frame, self._lines[frame.f_code][frame.f_lineno])):
            self._begin(frame, paths)
        return self._went_on

    def _named(self, frame: FrameType, names: Iterable[str]) -> set[str]:
        keys = (key for name in names for key in (name, id(frame.f_globals.get(name))))
        return {path for key in self._paths.keys() & keys for path in self._paths[key]}

    def _begin(self, frame: FrameType, paths: Iterable[str]) -> None:
        self._before[frame] = {path: self._private.content_of(path) for path in paths}


def _may_write(code: CodeType) -> bool:
    use = use_of(code)
    return bool(use.changes_items or use.assigned or use.assigned_globals or use.assigns_by_text)
