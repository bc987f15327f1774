"""Tell output files from those of the system, of caches and of taskgraph."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

HOME = ".taskgraph-outputs"
"""The directory, inside the working directory, with all that is kept for rolling files back."""
SYSTEM = "/dev", "/proc", "/sys", "/run", "/etc", "/usr", "/var", "/tmp"
_DOWNLOADS = "HF_HOME", "TORCH_HOME", "KERAS_HOME", "SCIKIT_LEARN_DATA", "NLTK_DATA", "TFDS_DATA_DIR"
_DOWNLOADS_AT_HOME = "scikit_learn_data", "nltk_data", "tensorflow_datasets"


def caches(environ: Mapping[str, str]) -> Iterator[str]:
    """Yield the directories in which libraries cache data that all jobs of a user share."""
    for name, value in environ.items():
        if (name in _DOWNLOADS or "CACHE" in name) and os.path.isabs(value) and value != "/":
            yield value
    if home := environ.get("HOME"):
        yield from (os.path.join(home, name) for name in _DOWNLOADS_AT_HOME)


class OutputScope:
    """Sorts real paths, for a job in the directory `root`."""

    def __init__(self, root: str) -> None:
        self.root, self._prefix = root, os.path.join(root, "")
        hidden = os.path.join(os.path.realpath(os.path.expanduser("~")), ".")
        shared = [hidden, *(os.path.join(os.path.realpath(path), "") for path in caches(os.environ))]
        self._caches = tuple(path for path in shared if not self._prefix.startswith(path))
        temporary = (*SYSTEM, *filter(None, map(os.environ.get, ("TMPDIR", "SLURM_TMPDIR"))))
        self._temporary = tuple(os.path.join(os.path.realpath(path), "") for path in temporary)

    def name_of(self, path: str) -> str:
        """Return the name by which records know a file. It stays the same if the directory of the job is moved."""
        return path.removeprefix(self._prefix)

    def path_of(self, name: str) -> str:
        """Return the path for such a name."""
        return os.path.join(self.root, name)

    def is_cache(self, path: str) -> bool:
        """Return whether a file belongs to a cache, which may keep the work of repeated epochs."""
        return path.startswith(self._caches) or "/.cache/" in f"/{self.name_of(path)}"

    def is_temporary(self, path: str) -> bool:
        """Return whether a file lies where each host has its own, and where it may vanish."""
        return path.startswith(self._temporary) and not path.startswith(self._prefix)


def make_home(root: str) -> Path:
    """Create `HOME` in a directory, and return its path. Raises OSError."""
    home = Path(root, HOME)
    home.mkdir(exist_ok=True)
    with suppress(FileExistsError), (home / ".gitignore").open("x") as file:
        file.write("*\n")
    return home


def remove_if_empty(home: Path) -> None:
    """Remove `HOME` if nothing but its ``.gitignore`` is left."""
    with suppress(OSError):
        if os.listdir(home) == [".gitignore"]:
            (home / ".gitignore").unlink()
        home.rmdir()
