"""The fast networks of a machine, and whether Open MPI can use them together with its fault tolerance.

``--with-ft ulfm`` switches UCX, PSM2 and libfabric off. What remains is TCP, and ``btl/uct`` for two names of devices.
"""

from __future__ import annotations

import itertools
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

_KINDS = {"hfi": "Omni-Path", "efa": "EFA", "rdmap": "EFA"}
_IN_SOFTWARE = ("rxe", "siw")
OF_UCT = {"mlx5_0", "mlx4_0"}
"""The default of ``btl_uct_memory_domains``."""


class Device(NamedTuple):
    """A network device that is faster than TCP."""

    name: str
    kind: str

    def __str__(self) -> str:
        return f"{self.kind} ({self.name})"


def fast_devices(classes: Path = Path("/sys/class")) -> list[Device]:
    """Return the devices of this machine that have an active port."""
    slingshot = [Device(path.name, "Slingshot") for path in sorted(classes.glob("cxi/cxi*"))]
    return slingshot + list(dict.fromkeys(_with_verbs(classes)))


def _with_verbs(classes: Path) -> Iterator[Device]:
    for port in sorted(classes.glob("infiniband/*/ports/*")):
        name = port.parents[1].name
        with suppress(OSError):
            if "ACTIVE" in (port / "state").read_text() and not name.startswith(_IN_SOFTWARE):
                plain = "RoCE" if "Ethernet" in (port / "link_layer").read_text() else "InfiniBand"
                yield Device(name, next((kind for start, kind in _KINDS.items() if name.startswith(start)), plain))


def lost_to_ulfm(devices: Sequence[Device], mpirun: str | None, *, needs_threads: bool = False) -> Device | None:
    """Return the device that a job under ULFM would give up for TCP, or None.

    `mpirun` is the path of the launcher. A job that calls MPI from several threads cannot use ``btl/uct``.
    """
    if not devices or (
        not needs_threads and OF_UCT.intersection(device.name for device in devices) and _has_uct(mpirun)
    ):
        return None
    return devices[0]


def _has_uct(mpirun: str | None) -> bool:
    program = "ompi_info" if mpirun is None else Path(mpirun).with_name("ompi_info")
    try:
        return b"mca:btl:uct:" in subprocess.run([program, "--parsable"], capture_output=True, timeout=60).stdout
    except (OSError, subprocess.TimeoutExpired):
        return False


def forced_transport(options: Sequence[str], environ: Mapping[str, str]) -> str | None:
    """Return the setting by which the user makes Open MPI use UCX or libfabric, with which ULFM crashes; or None."""
    chosen = [value for name, value in itertools.pairwise(options) if name == "pml"] or [
        environ.get("OMPI_MCA_pml", "")
    ]
    is_forced = chosen[-1] and not chosen[-1].startswith("^") and "ob1" not in chosen[-1].split(",")
    return f"pml {chosen[-1]}" if is_forced else None
