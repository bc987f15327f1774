"""The fast networks of a machine, and whether Open MPI can use them together with its fault tolerance.

``--with-ft ulfm`` switches UCX, PSM2 and libfabric off. What remains is TCP, and ``btl/uct`` for two names of devices.
We never choose that one. It gives UCX no error handler, so the ranks that were sending to a dead peer abort when their
retries end, about ten seconds after they have recovered.
"""

from __future__ import annotations

import ctypes
import itertools
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

_KINDS = {"hfi": "Omni-Path", "efa": "EFA", "rdmap": "EFA"}
_IN_SOFTWARE = ("rxe", "siw")
UCT_DOMAINS = "OMPI_MCA_btl_uct_memory_domains"
OF_UCT = {"mlx5_0", "mlx4_0"}
"""The default of that parameter."""
_FORK_LIBRARY = Path(__file__).resolve().parents[2] / "_native" / "libverbs_fork.so"


class Device(NamedTuple):
    """A network device that is faster than TCP."""

    name: str
    kind: str

    @property
    def suits_ucx(self) -> bool:
        """Whether Open MPI uses UCX for this kind of device."""
        return self.kind in ("InfiniBand", "RoCE")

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


def keep_memory_in_children() -> None:
    """Let forked children have the memory that MPI will register for RDMA, if the kernel allows it."""
    if Path("/sys/class/infiniband").is_dir():
        ctypes.CDLL(str(_FORK_LIBRARY), ctypes.RTLD_GLOBAL)


def lost_to_ulfm() -> Device | None:
    """Return the device that a job on several machines would give up for TCP under ULFM, or None."""
    return next(iter(fast_devices()), None)


def avoid_uct(environ: MutableMapping[str, str]) -> None:
    """Keep an Open MPI that is about to start with ULFM from choosing ``btl/uct``, unless the user has selected it."""
    if UCT_DOMAINS not in environ and any(device.name in OF_UCT for device in fast_devices()):
        environ["OMPI_MCA_btl"] = without_uct(environ.get("OMPI_MCA_btl", ""))


def without_uct(setting: str) -> str:
    """Return a value of the parameter ``btl`` that also excludes ``uct``, unless the user has listed what to use."""
    if not setting:  # this replaces the settings for fault tolerance, which exclude usnic. ofi hangs after a death
        return "^ofi,usnic,uct"
    return f"{setting},uct" if setting.startswith("^") and "uct" not in setting else setting


def forced_transport(options: Sequence[str], environ: Mapping[str, str]) -> str | None:
    """Return the setting by which the user makes Open MPI use UCX or libfabric, with which ULFM crashes; or None."""
    chosen = [value for name, value in itertools.pairwise(options) if name == "pml"] or [
        environ.get("OMPI_MCA_pml", "")
    ]
    is_forced = chosen[-1] and not chosen[-1].startswith("^") and "ob1" not in chosen[-1].split(",")
    return f"pml {chosen[-1]}" if is_forced else None
