"""bz2, for `taskgraph.steps`: each boundary begins a new stream within the file."""

from __future__ import annotations

import bz2

from taskgraph.adapters.libraries._compressed import begin_stream, keep_compressed

keep_compressed(bz2.BZ2File, lambda file, path: begin_stream(file, bz2.BZ2Compressor), ("_pos", "_stream_began_at"))
