"""Read a file of ``torch.save`` for a comparison, without PyTorch and without the classes that it names.

Its bytes cannot be compared: the pickle depends on which equal strings are one object, and the archive has a hash of
that pickle.
"""

from __future__ import annotations

import io
import pickle
import zipfile
from typing import Any, Self

_REAL = frozenset({"builtins", "__builtin__", "collections", "copyreg", "copy_reg", "_codecs"})


class _Call:
    """Stands for the result of a class or a function, and records all that pickle gives to it."""

    given: list[object]

    def __new__(cls, *arguments: object, **keywords: object) -> Self:
        self = super().__new__(cls)
        self.given = [*arguments, *keywords.items()]
        return self

    def _record(self, *values: object) -> None:
        self.given += values

    __setstate__ = __setitem__ = append = _record


class _Reader(pickle.Unpickler):
    def __init__(self, archive: zipfile.ZipFile) -> None:
        self._archive, self._folder = archive, archive.namelist()[0].partition("/")[0]
        super().__init__(io.BytesIO(archive.read(f"{self._folder}/data.pkl")))

    def find_class(self, module: str, name: str) -> Any:
        return super().find_class(module, name) if module in _REAL else type(name, (_Call,), {"__module__": module})

    def persistent_load(self, storage: Any) -> object:
        _, element_type, key, *_ = storage
        return element_type, self._archive.read(f"{self._folder}/data/{key}")


def values_in_archive(data: bytes) -> object:
    """Return what an archive contains, with stand-ins for the objects of libraries and of the program."""
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        try:
            return _Reader(archive).load()
        except Exception:  # the pickle needs more than a stand-in can do
            return {name: archive.read(name) for name in archive.namelist() if "/.data/" not in name}
