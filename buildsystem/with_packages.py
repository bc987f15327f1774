"""Run a command with packages of another Debian suite, as root.

    python buildsystem/with_packages.py DIRECTORY SUITE PACKAGE... -- COMMAND...

The packages and their libraries are unpacked into the directory once. They are laid over ``/usr`` in a private mount
namespace, so nothing on the machine changes.
"""

import os
import re
import shutil
import sys
from pathlib import Path

from build_etcd import Suite

_NOT_WANTED = "perl|python|llvm|clang|z3|amd|hsa|pam"
"""Libraries that are large and unused, or that belong to programs of the machine."""

# Slurm loads every plugin that it finds, so those of the machine's version must not shine through.
_OVERLAY = """
mount -t overlay overlay -o "lowerdir=$0/usr:/usr" /usr
for plugins in "$0"/usr/lib/*/slurm-wlm; do
    [ ! -d "$plugins" ] || mount --bind "$plugins" "${plugins#"$0"}"
done
exec "$@"
"""


def main() -> None:
    """Unpack the packages unless that has been done, and become the command."""
    dashes = sys.argv.index("--")
    (place, suite, *packages), command = sys.argv[1:dashes], sys.argv[dashes + 1 :]
    directory = Path(place).absolute()
    if not (directory / "complete").exists():
        shutil.rmtree(directory, ignore_errors=True)
        wanted = re.compile(f"(?!.*({_NOT_WANTED}))({'|'.join(['lib', 'zlib', 'slurm', *packages])})")
        Suite(directory, suite).unpack(*packages, only=wanted)
        (directory / "complete").touch()
    os.execvp("unshare", ["unshare", "--mount", "sh", "-ec", _OVERLAY, str(directory / "root"), *command])


if __name__ == "__main__":
    main()
