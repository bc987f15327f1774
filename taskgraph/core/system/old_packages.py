"""Name a package that is older than taskgraph requires.

pip cannot prevent that: a cluster's modules put their packages on ``PYTHONPATH``, where they hide the installed ones.
"""

from __future__ import annotations

import os
from pathlib import Path
from types import ModuleType


def require_major(package: ModuleType, major: int) -> None:
    """Raise ImportError, with the place of a package and the way out, if it is older than a major version."""
    name, version = package.__name__, package.__version__
    if int(version.partition(".")[0]) >= major:
        return
    place = Path(package.__path__[0]).parent
    if place in (Path(entry).absolute() for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry):
        remedy = "That directory is on PYTHONPATH, and hides any newer version: unload the module that has put it there"
    else:
        remedy = f"Run: pip install '{name}>={major}'"
    raise ImportError(f"taskgraph needs {name} {major} or later, but Python finds {version} in {place}. {remedy}")
