"""``torch.save`` opens its file in compiled code, which nobody sees unless the library of the journal is preloaded."""

from __future__ import annotations

import os
import sys
from typing import Any

from taskgraph.adapters import imported


def announce_saves() -> None:
    """Let ``torch.save`` raise the audit event that ``open(name, "w")`` would."""
    if (writer := imported("torch.serialization._open_zipfile_writer_file")) is None:
        return
    original = writer.__init__

    def init(self: Any, name: Any, *arguments: Any, **keywords: Any) -> None:
        sys.audit("open", name, "w", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        original(self, name, *arguments, **keywords)

    writer.__init__ = init
