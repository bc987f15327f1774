"""Collect the files that a driver writes under ``taskgraph chaos``, so that each run starts without them."""

from __future__ import annotations

import glob
import importlib
import io
import itertools
import json
import os
import pickle
import shutil
import sqlite3
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from taskgraph.errors import UsageError

ASIDE = ".before-chaos"
"""The suffix with which output files that existed before the first run are renamed, until the last run is over."""
MOST_DIRECTORIES = 10_000
"""The most directories below the working directory whose contents are listed before the first run. Files in any further
ones count as existing before, so they are never deleted."""


class Outputs:
    """The output files of a driver. The context manager moves existing ones aside, and restores them at the end.

    Besides the files that match `patterns`, a job with `taskgraph.steps` reports its own outputs. After each run these
    are copied, and then deleted unless they existed before the first run.

    Parameters
    ----------
    patterns
        Files, directories, or `glob` patterns.

    Attributes
    ----------
    exact
        The names of the files in which no line may be repeated, because they are rolled back with the job's state.

    Raises
    ------
    UsageError
        A pattern names the driver's working directory, or a directory that contains it.
    """

    def __init__(self, patterns: Sequence[str]) -> None:
        for pattern in patterns:
            if Path.cwd().is_relative_to(Path(pattern).resolve()):
                raise UsageError(
                    f"--output {pattern} is the driver's working directory: list only the files that it writes"
                )
        self._patterns = patterns
        self._aside: list[Path] = []
        self._before: dict[Path, set[str]] = {}
        self._listed: set[Path] = set()
        self.exact: set[str] = set()

    def __enter__(self) -> Self:
        for path in self._files():
            aside = path.with_name(path.name + ASIDE)
            if aside.exists():
                self._put_back()
                raise UsageError(f"{aside} is left over from a taskgraph chaos that was killed: rename or remove it")
            path.rename(aside)
            self._aside.append(aside)
        walk = itertools.islice(os.walk(Path.cwd()), MOST_DIRECTORIES)
        self._before = {Path(folder): {*folders, *files} for folder, folders, files in walk}
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        for path in self._files():  # the files of an interrupted run
            path.unlink()
        self._remove_listed()
        self._put_back()

    def take(self, place: Path, proofs: Path | None = None) -> dict[str, Path]:
        """Move the files that a run has written into `place`, and return the new path for each original name.

        `proofs` is the directory in which the job has listed its own outputs.
        """
        taken = {}
        for number, path in enumerate(self._files()):
            taken[str(path)] = place / str(number)
            shutil.move(path, taken[str(path)])
        for listing in proofs.glob("outputs.*") if proofs else ():
            for path, is_committed in json.loads(listing.read_text(encoding="utf-8")).items():
                self._listed.add(Path(path))
                self.exact.update([] if is_committed else [os.path.relpath(path)])
        for path in sorted(filter(Path.is_file, self._listed)):
            taken[os.path.relpath(path)] = Path(shutil.copyfile(path, place / str(len(taken))))
        self._remove_listed()
        return taken

    def _remove_listed(self) -> None:
        for path in sorted(filter(self._is_new, self._listed), reverse=True):
            with suppress(OSError):
                path.rmdir() if path.is_dir() and not path.is_symlink() else path.unlink()
                while self._is_new(path := path.parent):
                    path.rmdir()

    def _is_new(self, path: Path) -> bool:
        if path.parent in self._before:
            return path.name not in self._before[path.parent]
        return path != path.parent and self._is_new(path.parent)

    def _files(self) -> list[Path]:
        found: dict[Path, None] = {}
        for pattern in self._patterns:
            for path in map(
                Path, [pattern] if os.path.lexists(pattern) else sorted(glob.glob(pattern, recursive=True))
            ):
                found |= dict.fromkeys(sorted(path.rglob("*")) if path.is_dir() else [path])
        return [path for path in found if not path.is_dir() and not path.name.endswith(ASIDE)]

    def _put_back(self) -> None:
        while self._aside:
            aside = self._aside.pop()
            aside.rename(aside.with_name(aside.name.removesuffix(ASIDE)))


def content_of(path: Path) -> bytes:
    """Return the bytes by which a file is compared.

    For HDF5 and SQLite these encode only the values, because the file's layout depends on when it was flushed.
    """
    data = path.read_bytes()
    if data.startswith(b"SQLite format 3\0"):
        with suppress(sqlite3.Error), closing(sqlite3.connect(path)) as database:
            return "\n".join(database.iterdump()).encode()
    if data.startswith(b"\x89HDF"):
        with suppress(ImportError, OSError):
            return pickle.dumps(_values_of_hdf5(data))
    return data


def _values_of_hdf5(data: bytes) -> dict[str, object]:
    h5py = importlib.import_module("h5py")
    values: dict[str, object] = {}

    def add(name: str, part: Any) -> None:
        found = {
            f"{name}@{key}": part.attrs[key] for key in part.attrs if key not in ("DIMENSION_LIST", "REFERENCE_LIST")
        }
        values.update(found, **{name: part[()] if isinstance(part, h5py.Dataset) else None})

    with h5py.File(io.BytesIO(data)) as file:
        add("/", file)
        file.visititems(add)
    return values
