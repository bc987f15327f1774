"""The files that a driver writes. They are moved away after each run, so that the next run starts without them."""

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
"""Suffix for the files that existed before the first run."""
MOST_DIRECTORIES = 10_000
"""In further directories below the working directory, each file counts as one that was there before."""


class Outputs:
    """The output files of a driver. The context manager renames existing files, and restores them at the end.

    A job with `taskgraph.steps` lists its outputs itself. These are added; one that was there before is only copied.

    Parameters
    ----------
    patterns
        Files, directories of files, or patterns for `glob`.

    Attributes
    ----------
    exact
        The names of the files in which no line may repeat, since they go back with the variables.

    Raises
    ------
    UsageError
        One of them is the directory that the driver runs in, or contains it.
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
        """Move the files that a run has written to `place`. Return for each name where the file is now."""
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
    """Return what is compared of a file. Of HDF5 and SQLite these are the values: the layout depends on the flushes."""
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
