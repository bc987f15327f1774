"""pyarrow: report the files that its compiled readers and writers open.

Tested with 27.0.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

from taskgraph.adapters import announce_files

_WRITE = os.O_WRONLY | os.O_TRUNC
_NAMES = "source", "path", "path_or_paths", "input_file", "output_file", "where", "dest", "sink"


def _announce(name: str, position: int, flags: int) -> None:
    def files(*arguments: Any, **keywords: Any) -> Iterator[tuple[Any, int]]:
        for given in arguments[position : position + 1] or [keywords.get(key) for key in _NAMES]:
            for path in given if isinstance(given, list | tuple) else [given]:
                yield path, flags
                if flags == os.O_RDONLY and isinstance(path, str | os.PathLike) and os.path.isdir(path):  # a data set
                    for folder, _, names in os.walk(os.fsdecode(path)):
                        yield from ((f"{folder}/{file}", flags) for file in names)

    announce_files(f"pyarrow.{name}", files)


for _name in ("csv.read_csv", "csv.open_csv", "json.read_json", "feather.read_table", "dataset.dataset"):
    _announce(_name, 0, os.O_RDONLY)
for _name in ("parquet.ParquetFile", "parquet.ParquetDataset", "ipc.RecordBatchFileReader"):
    _announce(f"{_name}.__init__", 1, os.O_RDONLY)
for _name in (
    "parquet.ParquetWriter.__init__",
    "ipc.RecordBatchFileWriter.__init__",
    "csv.write_csv",
    "feather.write_feather",
):
    _announce(_name, 1, _WRITE)
announce_files("pyarrow.memory_map", lambda path, mode="r": [(path, os.O_RDONLY if mode in ("r", "rb") else os.O_RDWR)])
