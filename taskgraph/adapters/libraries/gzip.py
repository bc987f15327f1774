"""gzip, for `taskgraph.steps`: at a boundary the compressor forgets the past, and the file stays one member."""

from __future__ import annotations

import gzip
import zlib

from taskgraph.adapters.libraries._compressed import keep_compressed

keep_compressed(gzip.GzipFile, lambda file, path: file.flush(zlib.Z_FULL_FLUSH), ("crc", "size", "offset"))
