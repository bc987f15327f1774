"""The hosts that PBS, LSF, Grid Engine or a setting of the launcher give to a job."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from taskgraph.launch.hostfile import parse_hostfile, read_hostfile, read_text

_HOSTFILES = (
    "PRTE_MCA_prte_default_hostfile",
    "OMPI_MCA_orte_default_hostfile",
    "HYDRA_HOST_FILE",
    "I_MPI_HYDRA_HOST_FILE",
)


def hosts_of_environment(environ: Mapping[str, str], cores: int) -> tuple[str, Callable[[], Mapping[str, int]]] | None:
    """Return where the hosts are listed, for people, and a function that reads their slots. None: nowhere."""
    if path := environ.get("PBS_NODEFILE"):  # it has a line for each rank
        return f"PBS_NODEFILE={path}", partial(read_hostfile, Path(path), 1)
    if words := environ.get("LSB_MCPU_HOSTS", "").split():
        lines = "\n".join(f"{host}:{count}" for host, count in zip(words[::2], words[1::2], strict=False))
        return "LSB_MCPU_HOSTS", partial(parse_hostfile, lines, 1, "LSB_MCPU_HOSTS")
    if path := environ.get("PE_HOSTFILE"):
        return f"PE_HOSTFILE={path}", partial(_of_grid_engine, Path(path))
    for variable in _HOSTFILES:
        if path := environ.get(variable):
            return f"{variable}={path}", partial(read_hostfile, Path(path), cores)
    return None


def _of_grid_engine(path: Path) -> Counter[str]:
    """Read lines of host, slots, queue and processors."""
    return Counter(parse_hostfile("\n".join(":".join(line.split()[:2]) for line in read_text(path).splitlines()), 1))
