"""The fast networks of a machine, and whether Open MPI can use them together with its fault tolerance.

``--with-ft ulfm`` switches UCX, PSM2 and libfabric off. What remains is TCP, and ``btl/uct`` for two names of devices.
We never choose that one. It gives UCX no error handler, so the ranks that were sending to a dead peer abort when their
retries end, about ten seconds after they have recovered.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path

from taskgraph.core.system.mpi_settings import MCA, described, effective, has_libfabric, selects
from taskgraph.data_classes import NamedTuple

BTL = f"{MCA}btl"
_FAST_BTLS = ("uct", "ofi", "usnic", "ugni")
_MTLS = {"Omni-Path": ("psm2", "ofi"), "Slingshot": ("ofi",), "EFA": ("ofi",)}
_KINDS = {"hfi": "Omni-Path", "efa": "EFA", "rdmap": "EFA"}
_IN_SOFTWARE = ("rxe", "siw")
UCT_DOMAINS = "OMPI_MCA_btl_uct_memory_domains"
OF_UCT = {"mlx5_0", "mlx4_0"}
"""The default of that parameter."""
_FORK_LIBRARY = Path(__file__).resolve().parents[2] / "_native" / "libverbs_fork.so"


class Device(NamedTuple):
    """A network device that is faster than TCP. `driver` is the name of its kernel driver, if that is known."""

    name: str
    kind: str
    driver: str = ""

    @property
    def suits_ucx(self) -> bool:
        """Whether UCX can drive this kind of device."""
        return self.kind in ("InfiniBand", "RoCE")

    def is_taken_by_ucx(self, settings: Mapping[str, str]) -> bool:
        """Return whether Open MPI prefers UCX to ob1 on this device. By default it does so only for Mellanox's drivers.

        https://github.com/open-mpi/ompi/blob/v5.0.10/opal/mca/common/ucx/common_ucx.c#L76
        """
        patterns = _ucx_devices(settings).replace("any", "*").split(",")
        return self.suits_ucx and any(fnmatchcase(self.driver or self.name, pattern) for pattern in patterns)

    def __str__(self) -> str:
        return f"{self.kind} ({self.name})"


def _ucx_devices(settings: Mapping[str, str]) -> str:
    return settings.get(f"{MCA}opal_common_ucx_devices") or settings.get(f"{MCA}pml_ucx_devices") or "mlx*"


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
                kind = next((kind for start, kind in _KINDS.items() if name.startswith(start)), plain)
                driver = port.parents[1] / "device/driver"
                yield Device(name, kind, driver.resolve().name if driver.is_symlink() else "")


def keep_memory_in_children() -> None:
    """Let forked children have the memory that MPI will register for RDMA, if the kernel allows it."""
    if Path("/sys/class/infiniband").is_dir():
        ctypes.CDLL(str(_FORK_LIBRARY), ctypes.RTLD_GLOBAL)


def lost_to_ulfm(settings: Mapping[str, str], mpirun: str | None = None) -> Device | None:
    """Return the device that a job on several machines would give up for TCP under ULFM, or None.

    Without UCX, Open MPI reaches InfiniBand and RoCE only through libfabric, and otherwise uses TCP in any case. Only
    the hardware could show whether libfabric has a provider for a device, so we assume that it has.

    Parameters
    ----------
    settings, mpirun
        The result of `mpi_settings.effective`, and the path of the launcher as for that function.
    """
    pml, mtl, btl = (settings.get(MCA + name, "") for name in ("pml", "mtl", "btl"))
    allows_libfabric = (selects(pml, "cm") and selects(mtl, "ofi")) or selects(btl, "ofi")
    for device in (devices := fast_devices()):
        if not device.suits_ucx or device.is_taken_by_ucx(settings):
            return device
    if devices and allows_libfabric and has_libfabric(settings, mpirun):
        return devices[0]._replace(kind=f"{devices[0].kind} through libfabric")
    return None


def avoid_uct(environ: MutableMapping[str, str]) -> None:
    """Keep an Open MPI that is about to start with ULFM from choosing ``btl/uct``, unless the user has selected it."""
    if any(device.name in OF_UCT for device in fast_devices()) and UCT_DOMAINS not in (settings := effective(environ)):
        exclude_uct(environ, settings)


def exclude_uct(environ: MutableMapping[str, str], settings: Mapping[str, str]) -> None:
    """Add ``uct`` to the components that the settings exclude."""
    if (value := without_uct(before := settings.get(BTL, ""))) != before:
        environ[BTL] = value


def without_uct(setting: str) -> str:
    """Return a value of the parameter ``btl`` that also excludes ``uct``, unless the user has listed what to use."""
    if not setting:  # this replaces the settings for fault tolerance, which exclude usnic. ofi hangs after a death
        return "^ofi,usnic,uct"
    return f"{setting},uct" if setting.startswith("^") and "uct" not in setting else setting


class ForcedTransport(NamedTuple):
    """A setting under which ULFM crashes, or reaches no other rank."""

    setting: str
    is_ucx: bool
    """Whether Open MPI may then use UCX."""


def forced_transport(
    settings: Mapping[str, str], devices: Sequence[Device], *, is_local: bool
) -> ForcedTransport | None:
    """Return the setting that rules ULFM out, or None.

    ULFM needs the PML ob1, and a BTL between any two ranks. It excludes the other PMLs and the MTLs only by default:
    any setting of the user or the site prevails.

    Parameters
    ----------
    settings
        The result of `mpi_settings.effective`.
    is_local
        Whether all ranks run on this machine.
    """
    pml, mtl, btl = (settings.get(MCA + name, "") for name in ("pml", "mtl", "btl"))
    has_ucx_device = _ucx_devices(settings) == "any" or any(one.is_taken_by_ucx(settings) for one in devices)
    prefers_ucx = pml and selects(pml, "ucx") and has_ucx_device
    if prefers_ucx or not selects(pml, "ob1"):
        return ForcedTransport(described("pml", settings), selects(pml, "ucx"))
    has_mtl = any(selects(mtl, one) for device in devices for one in _MTLS.get(device.kind, ()))
    if pml and selects(pml, "cm") and mtl and (has_mtl or not mtl.startswith("^")):
        return ForcedTransport(described("mtl", settings), False)
    ways = ["tcp", *(["sm", "vader", "smcuda"] if is_local else []), *([] if btl.startswith("^") else _FAST_BTLS)]
    if not selects(btl, "self") or not any(selects(btl, way) for way in ways):
        may_use_ucx = selects(pml, "ucx") and (not devices or devices[0].suits_ucx)
        return ForcedTransport(described("btl", settings), may_use_ucx)
    return None


def forced_in_rank(environ: Mapping[str, str]) -> ForcedTransport | None:
    """Return `forced_transport` for the rank that has an environment."""
    size = environ.get("OMPI_COMM_WORLD_SIZE")  # a lone rank may have none
    return forced_transport(
        effective(environ), fast_devices(), is_local=environ.get("OMPI_COMM_WORLD_LOCAL_SIZE") == size
    )
