"""TensorBoard, for `taskgraph.steps`: a writer is made again, and the files of earlier ones end at the saved step."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from functools import partial
from typing import Any

from taskgraph.loop.state.adapter import OpenFile, adapt_for_steps, libraries
from taskgraph.loop.state.kinds import HANDLE
from taskgraph.loop.state.origin import imported


def _flush(writer: Any) -> None:
    if not writer._async_writer._closed:
        writer.flush()


def _event_files() -> Iterator[OpenFile]:
    cls = imported("tensorboard.summary.writer.event_file_writer.EventFileWriter")
    for writer in [one for one in gc.get_objects() if type(one) is cls]:
        _flush(writer)
        yield OpenFile(writer._file_name, partial(_flush, writer), is_log=True)


adapt_for_steps("torch.utils.tensorboard.SummaryWriter", HANDLE)
libraries.open_files.append(_event_files)
