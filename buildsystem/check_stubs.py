"""Check the hand-written ``.pyi`` files against the compiled modules."""

from __future__ import annotations

import sys
from pathlib import Path

import mpi4py

# The MPI library must be loaded before the modules that need it are imported. MPI itself need not be initialized.
mpi4py.rc.initialize = False

from mpi4py import MPI  # noqa: E402, F401
from mypy.stubtest import main  # noqa: E402

ROOT = Path(__file__).resolve().parent.parent
CONFIG = ROOT / "pyproject.toml"
STUBS = sorted((ROOT / "taskgraph/_native").rglob("*.pyi"))
MODULES = [".".join(stub.relative_to(ROOT).with_suffix("").parts) for stub in STUBS]
sys.argv[1:] = [*MODULES, "--mypy-config-file", str(CONFIG), *sys.argv[1:]]
sys.exit(main())
