"""TensorBoard, for `taskgraph.steps`: a writer that is made again goes on in the file of the first one.

Tested with 2.22.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partial
from typing import Any

from taskgraph.adapters import OpenFile, declare, imported, instances_of, register_files, require


def _flush(writer: Any) -> None:
    if not writer._async_writer._closed:
        writer.flush()


def _go_on_in(writer: Any, path: str, _: object) -> None:
    file = writer._general_file_writer
    if hasattr(file, "filename"):  # it opens the file for each event. That of TensorFlow has a descriptor
        file.filename = os.fsencode(path)
    writer._file_name, writer._logdir = path, os.path.dirname(path)
    cls = imported("torch.utils.tensorboard.SummaryWriter")
    for owner in instances_of(cls) if cls is not None else ():  # after `close` it begins another file in this directory
        is_owner = getattr(owner.file_writer, "event_writer", None) is writer
        if is_owner and os.path.realpath(owner.log_dir) != writer._logdir:
            owner.log_dir = writer._logdir


def _event_files() -> Iterator[OpenFile]:
    cls = imported("tensorboard.summary.writer.event_file_writer.EventFileWriter")
    for writer in instances_of(cls) if cls is not None else ():
        require("TensorBoard 2.22", writer, "_async_writer", "_file_name", "_general_file_writer")
        _flush(writer)
        yield OpenFile(writer._file_name, partial(_flush, writer), is_log=True, reopen=partial(_go_on_in, writer))


declare("torch.utils.tensorboard.SummaryWriter", handle=True)
register_files(_event_files)
