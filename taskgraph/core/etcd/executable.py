"""Find the etcd executable, or fetch it without root.

A package manager of the machine does the download, so the mirrors and proxies of a site apply. It also verifies the
package: APT against the signed index of the distribution, conda against the checksum in the index of conda-forge.

This module imports only the standard library, because ``buildsystem/get-etcd.sh`` runs it as a script before taskgraph
is installed. The script asks only the package managers; ``taskgraph get-etcd`` can also take an official release.
"""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

BUNDLED = Path(__file__).with_name("bin")
"""The directory in which a wheel has etcd. An install from source does not have it."""

_GO_ARCHITECTURES = {"aarch64": "arm64", "s390x": "s390x", "riscv64": "riscv64"}
_TIMEOUT_S = 600

Sources = Mapping[str, Callable[[Path], Path]]
"""Named ways to get etcd, in the order in which they are tried. Each gets an empty directory, and returns the file."""


class FetchFailed(Exception):
    """etcd could not be installed. The message says why, and what to do."""


def installed_etcd() -> Path | None:
    """Return the etcd that jobs use: the one on PATH, else the one that was fetched, else that of the wheel."""
    for directory in (None, *_script_directories(), BUNDLED):
        if found := shutil.which("etcd", path=directory):
            return Path(found)
    return None


def architecture_variables() -> dict[str, str]:
    """Return the environment variables without which etcd 3.4 refuses to start on this kind of processor."""
    name = _GO_ARCHITECTURES.get(platform.machine())
    return {} if name is None else {"ETCD_UNSUPPORTED_ARCH": name}


def provide_etcd(sources: Sources, directory: Path | None = None, *, replaces: bool = False) -> str:
    """Put etcd into a directory, and return a line with its path and version.

    Without a directory, it goes beside the scripts of this Python, or beside those of the user if that place is
    read-only. Unless it `replaces` one, nothing is fetched then if jobs already find an etcd.

    Raises
    ------
    FetchFailed
        No source has delivered an etcd that runs, or the directory cannot be written.
    """
    if directory is None:
        if not replaces and (found := installed_etcd()) is not None:
            return f"{found} is already installed: {_version_of(found)}"
        of_python, of_user = _script_directories()
        directory = of_python if os.access(of_python, os.W_OK) else of_user
    target = directory.absolute() / "etcd"
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        # Beside the target, since /tmp may forbid executing files, and so that one rename installs the complete file.
        with tempfile.TemporaryDirectory(prefix=".etcd-", dir=target.parent) as work:
            fetched, version = _fetch(sources, Path(work))
            fetched.replace(target)
    except OSError as error:
        raise FetchFailed(
            f"cannot write {target}: {error.strerror}. Choose another directory that is on PATH"
        ) from error
    return f"installed {target}: {version}"


def _script_directories() -> tuple[Path, Path]:
    """Return where pip puts the commands of this Python, and where ``pip install --user`` puts them."""
    return Path(sysconfig.get_path("scripts")), Path(sysconfig.get_path("scripts", "posix_user"))


def _fetch(sources: Sources, work: Path) -> tuple[Path, str]:
    """Return the first etcd that a source delivers and that runs on this machine, and its version."""
    failures = []
    for name, download in sources.items():
        (work / name).mkdir()
        try:
            # A copy, because conda's file is a hard link into its cache.
            executable = Path(shutil.copyfile(download(work / name), work / "etcd"))
            executable.chmod(0o755)
            return executable, _version_of(executable)
        except (FetchFailed, FileNotFoundError) as error:
            failures.append(f"  {name}: {error}")
    raise FetchFailed(
        "\n".join(["cannot fetch etcd:", *(failures or ["  none of apt-get, micromamba, mamba and conda is on PATH"])])
    )


def package_managers() -> Sources:
    """Return the package managers on PATH that have etcd."""
    known: dict[str, Callable[[Path], Path]] = {"apt-get": _from_apt}
    known |= {conda: partial(_from_conda_forge, conda) for conda in ("micromamba", "mamba", "conda")}
    return {name: download for name, download in known.items() if shutil.which(name)}


def _from_apt(work: Path) -> Path:
    """Unpack the package of Debian or Ubuntu. Installing it would need root, and would start a service."""
    apt = ["apt-get", "-o", "APT::Get::AllowUnauthenticated=false"]
    try:
        _run([*apt, "download", "etcd-server"], work)
    except FetchFailed:
        # The package lists may be missing or outdated. Only root can update those of the system, so use private ones.
        for part in ("lists", "cache/archives"):
            (work / part / "partial").mkdir(parents=True)
        apt += ["-o", f"Dir::State::Lists={work}/lists", "-o", f"Dir::Cache={work}/cache"]
        _run([*apt, "update"], work)
        _run([*apt, "download", "etcd-server"], work)
    for package in work.glob("etcd-server_*.deb"):
        _run(["dpkg-deb", "--extract", package, "."], work)
    return work / "usr/bin/etcd"


def _from_conda_forge(conda: str, work: Path) -> Path:
    channel = ["--override-channels", "--channel", "conda-forge"]
    _run([conda, "create", "--yes", "--prefix", work / "environment", *channel, "etcd"], work)
    return work / "environment/bin/etcd"


def _version_of(executable: Path) -> str:
    first_line = _run([executable.absolute(), "--version"]).partition("\n")[0]
    if not first_line.startswith("etcd Version: "):
        raise FetchFailed(f"{executable} is not etcd: its --version prints {first_line!r}")
    return f"etcd {first_line.rpartition(' ')[2]}"


def _run(command: Sequence[str | Path], directory: Path | None = None) -> str:
    """Return the output of a command. If it fails, raise `FetchFailed` with the last lines that it has printed."""
    try:
        done = subprocess.run(
            command,
            cwd=directory,
            env=os.environ | architecture_variables(),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            timeout=_TIMEOUT_S,
        )
    except OSError as error:
        raise FetchFailed(f"{command[0]} cannot be run: {error.strerror}") from error
    except subprocess.TimeoutExpired:
        raise FetchFailed(f"{command[0]} did not finish within {_TIMEOUT_S} s") from None
    if done.returncode:
        last_lines = (done.stderr or done.stdout).strip().splitlines()[-5:]
        raise FetchFailed("\n    ".join([f"{command[0]} failed with status {done.returncode}", *last_lines]))
    return done.stdout


if __name__ == "__main__":
    try:
        print(provide_etcd(package_managers(), *map(Path, sys.argv[1:2])))
    except FetchFailed as failure:
        sys.exit(f"Error: {failure}\nPut an etcd on PATH, such as that of 'taskgraph get-etcd'.")
