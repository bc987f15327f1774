"""What a run takes from its surroundings apart from files: environment variables, and the versions of libraries."""

from __future__ import annotations

import hashlib
import os
import re
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path

from taskgraph.config import PREFIX
from taskgraph.core.system.invocation import temporary_directories, with_moves
from taskgraph.core.system.launcher import LAUNCHERS_OWN
from taskgraph.core.system.origin import distributions_in, is_of_program, name_and_version, own_work

_SET_BY_SYSTEMS = (
    *LAUNCHERS_OWN, PREFIX, "SLURM", "PBS_", "LSB_", "SGE_", "FLUX_", "PALS_", "JOB_", "KUBERNETES_",
    "MV2_", "MPI_LOCAL", "TORCHELASTIC_", "MASTER_", "GROUP_", "ROLE_", "LOCAL_RANK", "LOCAL_WORLD_SIZE",
    "CUDA_VISIBLE_", "ROCR_VISIBLE_",
)  # fmt: skip
_OF_PROCESS = frozenset({"RANK", "WORLD_SIZE", "HOSTNAME", "TMPDIR", "NCPUS", "OMP_NUM_THREADS", "PATH", "PWD", "_"})
_READS = re.compile(rb"environ|getenv")
_NAME = re.compile(rb"""["']([A-Za-z_]\w*)["']""")


def environment_of(files: Iterable[str], salt: str, environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return a digest of each environment variable that some source files name, unless a launcher may have set it.

    The source is read, since the program may read a variable before it imports taskgraph.
    """
    names = {name for path in files for name in _names_in(path)} - _OF_PROCESS
    # DATA=$SLURM_TMPDIR/data is the same input in each batch job.
    placeholders = {path: f"${name}" for name, path in temporary_directories(environ).items()}
    values = {name: with_moves(environ[name], placeholders) for name in sorted(names & environ.keys())}
    return {
        name: hashlib.blake2b(os.fsencode(value), digest_size=8, key=salt.encode()).hexdigest()
        for name, value in values.items()
        if not name.startswith(_SET_BY_SYSTEMS)
    }


@cache
def _names_in(path: str) -> frozenset[str]:
    with own_work(), suppress(OSError):
        text = Path(path).read_bytes() if path.endswith(".py") else b""
        return frozenset(map(bytes.decode, _NAME.findall(text) if _READS.search(text) else ()))
    return frozenset()


def versions() -> dict[str, str]:
    """Return the version of each library that has been imported."""
    found = {}
    for name, module in list(sys.modules.items()):
        if name.isidentifier() and name[0] != "_" and name not in sys.stdlib_module_names and not is_of_program(name):
            names = getattr(module, "__dict__", {})
            version = names.get("__version__") or _installed_beside(str(names.get("__file__"))).get(name.lower())
            if isinstance(version, str):
                found[name] = str(version)
    return found


def _installed_beside(file: str) -> Mapping[str, str]:
    return _installed_in(os.path.dirname(file.removesuffix("/__init__.py")))


@cache
def _installed_in(directory: str) -> Mapping[str, str]:
    with suppress(OSError):
        return {name: version for name, version in map(name_and_version, distributions_in(directory)) if version}
    return {}


def upgrades(before: Mapping[str, str]) -> list[str]:
    """Return a phrase for each library whose version differs from an earlier one."""
    now = versions()
    return [f"{name} is {now[name]} and was {one}" for name, one in before.items() if now.get(name, one) != one]
