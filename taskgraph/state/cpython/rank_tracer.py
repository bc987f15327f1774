"""Notice when a program reads the rank of its process, from a communicator or from the environment.

A program may do so before it imports taskgraph. So ``taskgraph check`` puts a copy of this file on the path of one
launch, as ``sitecustomize``. That copy imports nothing but the standard library.
"""

from __future__ import annotations

import dis
import json
import os
import re
import runpy
import sys
import threading
from functools import cache
from importlib.machinery import PathFinder
from itertools import pairwise
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

SOURCES, ASKED = "sources.json", "asked"
"""Files beside the copy: the paths of the program's source files, and the sign that it has read its rank."""


def _reads_rank(before: dis.Instruction, one: dis.Instruction) -> bool:
    if one.opname in ("LOAD_ATTR", "LOAD_METHOD"):
        is_of_communicator = re.search(r"(?i)(\b|_)(comm|communicator|world)\W*$", str(before.argval))
        return one.argval in ("Get_rank", "get_rank") or (one.argval == "rank" and bool(is_of_communicator))
    texts = one.argval if isinstance(one.argval, tuple) else [one.argval]
    return one.opname == "LOAD_CONST" and any(re.fullmatch("[A-Z_]*(RANK|PROCID|LOCALID)", str(text)) for text in texts)


def _begin(directory: Path) -> None:
    sources = json.loads((directory / SOURCES).read_text(encoding="utf-8"))

    @cache
    def is_source(path: str) -> bool:
        return os.path.realpath(path) in sources

    @cache
    def offsets(code: CodeType) -> set[int]:
        return {one.offset for before, one in pairwise(dis.get_instructions(code)) if _reads_rank(before, one)}

    def trace(frame: FrameType, event: str, argument: object) -> Any:
        if not (is_source(frame.f_code.co_filename) and offsets(frame.f_code)):
            return None
        frame.f_trace, frame.f_trace_opcodes = trace, True
        if event == "opcode" and frame.f_lasti in offsets(frame.f_code):
            (directory / ASKED).touch()
        return trace

    sys._getframe().f_trace_opcodes = True  # Python 3.12 reports no opcodes unless a frame asks for them first
    threading.settrace(trace)
    sys.settrace(trace)
    spec = PathFinder.find_spec(__name__, [one for one in sys.path if Path(one) != directory])
    if spec is not None and spec.origin is not None:  # the site's own, which may make its packages importable
        runpy.run_path(spec.origin, run_name=__name__)


if __name__ == "sitecustomize":
    _begin(Path(__file__).parent)
