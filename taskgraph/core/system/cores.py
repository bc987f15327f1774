"""Count the cores of this machine as MPI does: the hardware threads of one core are one core."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

_CPUS = Path("/sys/devices/system/cpu")


def count_cores(cpus: Iterable[int], described: Path = _CPUS) -> int:
    """Return the number of cores that some CPUs belong to. A CPU that Linux does not describe counts as a core.

    Parameters
    ----------
    cpus
        Numbers of hardware threads, as `os.sched_getaffinity` returns them.
    described
        The directory in which Linux describes them.
    """
    return len({_threads_of_core(cpu, described) for cpu in cpus})


def _threads_of_core(cpu: int, described: Path) -> str:
    try:
        return (described / f"cpu{cpu}" / "topology" / "thread_siblings_list").read_text(encoding="ascii").strip()
    except OSError:
        return str(cpu)
