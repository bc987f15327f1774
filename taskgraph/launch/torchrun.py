"""Give the ranks of an MPI launcher the environment that torchrun gives to its workers."""

from __future__ import annotations

import random
import re
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from taskgraph.core.system import slurm

# Each launcher has its own names: those of Open MPI come first, then those of Hydra, then those of srun.
# srun has no variable for the ranks of this host, only a list for all hosts, such as "4(x2),2".
# The arguments are the address, the port, the limit of relaunches, the ranks of each host, and "in turn" or nothing.
_SCRIPT = """\
export MASTER_ADDR="$1" MASTER_PORT="$2" TORCHELASTIC_MAX_RESTARTS="$3"
export RANK="${OMPI_COMM_WORLD_RANK:-${PMI_RANK:-$SLURM_PROCID}}"
export WORLD_SIZE="${OMPI_COMM_WORLD_SIZE:-${PMI_SIZE:-$SLURM_NTASKS}}"
export LOCAL_RANK="${OMPI_COMM_WORLD_LOCAL_RANK:-${MPI_LOCALRANKID:-$SLURM_LOCALID}}"
host=0 of_srun=
for entry in $(IFS=,; echo $SLURM_STEP_TASKS_PER_NODE); do
[ "$host" -gt "${SLURM_NODEID:-0}" ] || of_srun="${entry%%[(]*}"
case "$entry" in *x*) hosts="${entry#*x}";; *) hosts=1;; esac
host=$((host + ${hosts%[)]}))
done
export LOCAL_WORLD_SIZE="${OMPI_COMM_WORLD_LOCAL_SIZE:-${MPI_LOCALNRANKS:-$of_srun}}"
export ROLE_NAME=default ROLE_RANK="$RANK" ROLE_WORLD_SIZE="$WORLD_SIZE" GROUP_RANK=0 GROUP_WORLD_SIZE=0
end=0 run="${TASKGRAPH_SUPERVISED#*:}"
for ranks in $4; do
end=$((end + ranks)) GROUP_WORLD_SIZE=$((GROUP_WORLD_SIZE + 1))
[ "$RANK" -lt "$end" ] || GROUP_RANK=$GROUP_WORLD_SIZE
done
[ -z "$5" ] || GROUP_RANK=$((RANK % GROUP_WORLD_SIZE))
export TORCHELASTIC_RUN_ID="${run%%:*}" TORCHELASTIC_RESTART_COUNT="${TASKGRAPH_SUPERVISED%%[+/:]*}"
[ "$LOCAL_WORLD_SIZE" = 1 ] || export OMP_NUM_THREADS="${OMP_NUM_THREADS:-1}"
shift 5; exec "$@"
""".strip().replace("do\n", "do ").replace("\n", "; ")  # fmt: skip

_PORTS = range(20_000, 29_000)
"""Below the default port of torchrun, the node ports of Kubernetes, and the usual ephemeral ports of Linux."""

# Only the first part of srun's distribution is about hosts: "block:cyclic" is cyclic over the sockets of each.
_IN_TURN = re.compile(r"map-by node|bynode|(-m ?|--distribution[= ])cyclic|(^| )-rr\b")


def as_under_torchrun(
    program: Sequence[str], ranks_of: Mapping[str, int], options: Sequence[str], limit: int, environ: Mapping[str, str]
) -> list[str]:
    """Return a command that sets the variables of `torch.distributed` for its rank, and then becomes the program.

    ``MASTER_ADDR`` and ``MASTER_PORT`` stay if the user has set them.

    Parameters
    ----------
    ranks_of, options
        The number of ranks on each host, and the user's options for the launcher.
    limit
        The maximum number of relaunches.
    """
    address = environ.get("MASTER_ADDR") or _address_of_first(list(ranks_of), environ)
    port = environ.get("MASTER_PORT") or str(_free_port())
    order = "in turn" if _IN_TURN.search(" ".join(options)) else ""
    return [
        "/bin/sh",
        "-c",
        _SCRIPT,
        "sh",
        address,
        port,
        str(limit),
        " ".join(map(str, ranks_of.values())),
        order,
        *program,
    ]


def _address_of_first(hosts: Sequence[str], environ: Mapping[str, str]) -> str:
    """Return how all ranks reach the first host. The launcher's name for it may mean nothing to the others."""
    if len(hosts) == 1:
        return "127.0.0.1"
    first = hosts[0].rpartition("@")[2]
    if first in ("localhost", "127.0.0.1", "::1"):
        return socket.gethostname()
    return slurm.addresses([first], environ).get(first, first) if slurm.in_batch_job(environ) else first


def _free_port() -> int:
    """Return a port that is likely to be free when rank 0 listens on it, some seconds from now.

    Until then the launcher, MPI and etcd make many connections, for which the kernel chooses among its ephemeral ports.
    So the port is none of these, if there is another.
    """
    ephemeral = _ephemeral_ports()
    candidates = [port for port in random.SystemRandom().sample(_PORTS, 100) if port not in ephemeral]
    for port in candidates:
        with suppress(OSError):  # it is in use
            return _bound(port)
    return _bound(0)


def _ephemeral_ports() -> range:
    try:
        first, last = map(int, Path("/proc/sys/net/ipv4/ip_local_port_range").read_bytes().split())
    except (OSError, ValueError):
        return range(0)
    return range(first, last + 1)


def _bound(port: int) -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", port))
        return int(probe.getsockname()[1])
