"""Compile the stand-in for a GPU, once for each version of its source and of PyTorch."""

from __future__ import annotations

import hashlib
import importlib.metadata
import importlib.util
import os
import subprocess
from pathlib import Path

HERE = Path(__file__).resolve().parent
IS_REAL = os.environ.get("DEVICE") == "cuda"


def environment():
    """Return the variables with which a script can import `gpu`."""
    path = {"PYTHONPATH": f"{HERE}{os.pathsep}{HERE.parents[1]}"}
    return path | ({"DEVICE": "cuda"} if IS_REAL else {"STANDIN_LIBRARY": str(_compiled())})


def _compiled():
    source, torch = HERE / "standin" / "standin.cpp", Path(importlib.util.find_spec("torch").origin).parent
    version = hashlib.sha256(source.read_bytes() + importlib.metadata.version("torch").encode()).hexdigest()[:12]
    library = HERE.parents[1] / "build" / f"standin-{version}.so"
    if not library.exists():
        library.parent.mkdir(exist_ok=True)
        draft = library.with_suffix(f".{os.getpid()}")  # another process of pytest may compile it too
        flags = ["-std=c++20", "-O0", "-w", "-shared", "-fPIC", f"-I{torch}/include", f"-L{torch}/lib"]
        subprocess.run(["g++", *flags, source, "-lc10", "-ltorch_cpu", "-o", draft], check=True, timeout=600)
        draft.rename(library)
    return library
