"""lzma, for `taskgraph.steps`: each boundary begins a new stream within the file. Only the format xz allows that."""

from __future__ import annotations

import lzma
from typing import Any

from taskgraph.adapters import not_protected, own_work
from taskgraph.adapters.libraries._compressed import begin_stream, keep_compressed

_XZ = b"\xfd7zXZ\0"


def _finish(file: Any, path: str) -> None:
    if "_stream_began_at" not in vars(file):
        file._fp.write(file._compressor.compress(b""))  # the header, unless it is written
        file._fp.flush()
        with own_work(), open(path, "rb") as written:
            if written.read(len(_XZ)) != _XZ:
                not_protected(path, "open across steps in an lzma format that cannot be appended to", "Use FORMAT_XZ")
                file._stream_began_at = None
                return
    if vars(file).get("_stream_began_at", 0) is not None:
        file._stream_began_at = vars(file).get("_stream_began_at", -1)  # -1 ends a stream that has only its header
        begin_stream(file, lzma.LZMACompressor)


keep_compressed(lzma.LZMAFile, _finish, ("_pos", "_stream_began_at"))
