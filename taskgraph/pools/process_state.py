"""Give each call the working directory, the environment and the `sys.path` with which ``main`` has submitted it.

Only the changes since the start of ``main`` travel, because the rest may rightly differ between ranks.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping

from taskgraph.core.system.invocation import without_scratch
from taskgraph.errors import CallFailed
from taskgraph.pools.adapters.identities import SET_BY_IMPORTS
from taskgraph.pools.messages import ProcessChanges

_NO_CHANGES = ProcessChanges(None, {}, None)


class ProcessBaseline:
    """The state of this process at the creation of this object."""

    def __init__(self) -> None:
        self._directory, self._variables, self._path = _directory(), _variables().copy(), sys.path.copy()

    def changes(self) -> ProcessChanges | None:
        """Return how the process differs from the baseline, if it does."""
        directory, variables = _directory(), _variables()
        if directory == self._directory and variables == self._variables and sys.path == self._path:
            return None
        return ProcessChanges(
            None if directory == self._directory else directory,
            _difference(self._variables, variables),
            None if sys.path == self._path else sys.path.copy(),
        )

    def describe(self, changes: ProcessChanges) -> list[tuple[str, str, str]]:
        """Return the kind, name and value of each change that belongs into a key."""
        found = [
            ("environment", os.fsdecode(name), "\0" if value is None else without_scratch(os.fsdecode(value)))
            for name, value in sorted(changes.variables.items())
            if name not in SET_BY_IMPORTS
        ]
        if changes.directory:
            place = without_scratch(changes.directory)
            found.append(("directory", "", os.path.relpath(place, self._directory) if os.path.isabs(place) else place))
        return found

    def apply(self, changes: ProcessChanges | None) -> None:
        """Make the process differ from the baseline by exactly some changes."""
        if changes == self.changes():
            return
        directory, variables, path = changes or _NO_CHANGES
        sys.path[:] = self._path if path is None else path
        for name, value in _difference(_variables(), {**self._variables, **variables}).items():
            if value is None:
                del os.environb[name]
            else:
                os.environb[name] = value
        try:
            os.chdir(directory or self._directory)
        except OSError as error:
            raise CallFailed(
                f"a call cannot enter the working directory of main, {error.filename!r}: {error.strerror}. Use a "
                "directory that all hosts share, and keep it until its calls have ended"
            ) from None

    def adopt(self, applied: ProcessChanges | None) -> None:
        """Keep what a call has set since `apply`. It has imported modules, which will not set it again."""
        _, variables, path = applied or _NO_CHANGES
        for name, value in _difference({**self._variables, **variables}, _variables()).items():
            if value is not None:
                self._variables[name] = value
        self._path += [entry for entry in sys.path if entry not in self._path and entry not in (path or ())]


def _directory() -> str:
    try:
        return os.getcwd()
    except FileNotFoundError:
        return ""


def _variables() -> dict[bytes, bytes]:
    """Return the dictionary behind `os.environ`, whose public methods are too slow to use for each call."""
    variables: dict[bytes, bytes] = os.environb._data  # type: ignore[attr-defined]
    return variables


def _difference(old: Mapping[bytes, bytes | None], new: Mapping[bytes, bytes | None]) -> dict[bytes, bytes | None]:
    return {name: new.get(name) for name, _ in old.items() ^ new.items() if old.get(name) != new.get(name)}
