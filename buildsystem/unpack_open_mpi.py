"""Unpack the Open MPI of Debian unstable, with the libraries that it needs, without installing it.

    python buildsystem/unpack_open_mpi.py DIRECTORY

``DIRECTORY/root`` can then be laid over the system, as ``test-open-mpi-6.sh`` does.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

from build_etcd import Suite

# Programs of the system stay as they are, and no test needs the compilers of AMD's GPUs.
_WANTED = re.compile(r"(?!.*(systemd|perl|llvm|clang|z3|amd|hsa))(lib|ibverbs|openmpi|prrte|zlib)")


def main(directory: Path) -> None:
    """Unpack the packages, and add the names that Debian's alternatives would provide."""
    debian = Suite(directory)
    debian.unpack("openmpi-bin", only=_WANTED, also=["libopenmpi-dev"])
    for name in ("mpirun", "mpiexec", "mpicc"):
        (debian.root / "usr" / "bin" / name).symlink_to(f"{name}.openmpi")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
