"""The settings of Open MPI without which the death of one rank may crash or block the others.

ob1, the layer that ULFM needs, queues what it cannot send and tries again for ever, also if the peer is dead. The
section "Requests to a dead rank" of docs/internals/protocol.md goes through these queues. Settings keep us off two
paths, and `taskgraph._native.transport.mpih` off the others:

- TCP's PUT protocol, for messages above 192 KiB. If the receiver cannot ask a dead sender for the data, the receive
  joins ``recv_pending``. It stays there when it fails, and the next attempt crashes:
  https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/mca/pml/ob1/pml_ob1_recvreq.c#L1032
- Lists of fragments or requests that run empty. Those for a dead rank never come back, and sends to the living would
  wait for them on ``send_pending``:
  https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/mca/pml/ob1/pml_ob1_sendreq.h#L505

ULFM's own broadcast of failures is off by default, and has to stay off: two deaths at once can crash it.
"""

from __future__ import annotations

import ctypes
import os
import re
from collections.abc import Mapping, MutableMapping
from contextlib import suppress

from taskgraph import thresholds
from taskgraph.core.system.memory_maps import memory_maps
from taskgraph.core.system.mpi_settings import MCA, described, effective, selects

_FLAGS, _FRAGMENTS = "btl_tcp_flags", "btl_sm_free_list_max"
_BROADCAST = "mpi_ft_propagator_with_rbcast"
_FALSE = ("", "0", "f", "false", "n", "no", "disabled")
_WITHOUT_PUT = "send,inplace,need-ack,need-csum,hetero-rdma"  # the other flags are Open MPI's default
_PUT_AND_GET = 0x2 | 0x4
_UNLIMITED = "-1"

DEFAULTS = {
    _FLAGS: _WITHOUT_PUT,
    _FRAGMENTS: "2048",  # each rank that dies keeps up to 192, so Open MPI's 512 would last for only a few deaths
}
"""What we choose unless the user or the site has."""


def corrections(settings: Mapping[str, str]) -> dict[str, str]:
    """Return a safe value for each parameter that has an unsafe one, given the result of `mpi_settings.effective`."""
    found = {_FLAGS: _WITHOUT_PUT} if _allows_rdma(settings.get(MCA + _FLAGS, "put")) else {}
    if 0 < _number(settings.get(MCA + _FRAGMENTS, "")) < thresholds.FRAGMENTS:
        found[_FRAGMENTS] = DEFAULTS[_FRAGMENTS]
    if settings.get(MCA + _BROADCAST, "").lower() not in _FALSE:
        found[_BROADCAST] = "false"
    limits = "btl_tcp_free_list_max", "pml_ob1_free_list_max"
    return found | {name: _UNLIMITED for name in limits if _number(settings.get(MCA + name, "")) > 0}


def make_safe(environ: MutableMapping[str, str]) -> None:
    """Change the environment of a rank with ULFM, unless MPI has read it already: `warning` relies on it."""
    if _has_started():
        return
    settings = effective(environ)
    wanted = {name: value for name, value in DEFAULTS.items() if MCA + name not in settings} | corrections(settings)
    variables = {MCA + name: value for name, value in wanted.items()}

    # The site's override file prevails, and Open MPI would complain on each rank about a variable that contradicts it.
    outcome = effective({**environ, **variables})
    environ.update({name: value for name, value in variables.items() if outcome[name] == value})


def warning(environ: Mapping[str, str], *, has_several_machines: bool, shares_machines: bool) -> str | None:
    """Return what to tell the user if MPI has started with unsafe settings for a transport that the job uses."""
    settings = effective(environ)
    components = settings.get(f"{MCA}btl", "")
    has_sm = shares_machines and any(selects(components, name) for name in _names_of_sm(components))
    has_tcp = selects(components, "tcp") and (has_several_machines or not has_sm)
    in_use = ("pml", "mpi", *(["btl_sm"] if has_sm else []), *(["btl_tcp"] if has_tcp else []))
    needed = {name: value for name, value in corrections(settings).items() if name.startswith(in_use)}
    if not needed:
        return None

    danger = "so the death of one rank may crash or block the others"
    outcome = effective({**environ, **{MCA + name: value for name, value in needed.items()}})
    if fixed := [name for name, value in needed.items() if outcome[MCA + name] != value]:
        found = " and ".join(described(name, settings) for name in fixed)
        lines = " and ".join(f"'{name} = {needed[name]}'" for name in fixed)
        return f"the site enforces {found}, {danger}. Ask its administrator for {lines}"
    options = " ".join(f"--mca {name} {value}" for name, value in needed.items())
    return (
        f"MPI was started before taskgraph could choose its settings, {danger}. Import taskgraph first, "
        f"or pass '{options}' to the launcher"
    )


def _has_started() -> bool:
    """Return whether MPI is initialized, be it by mpi4py or by a compiled library."""
    is_initialized = ctypes.c_int()
    files = (one.file for one in memory_maps("/libmpi.so"))
    if library := next((file for file in files if re.search(r"/libmpi\.so[.\d]*$", file)), None):
        with suppress(OSError):
            ctypes.CDLL(library, os.RTLD_NOLOAD).MPI_Initialized(ctypes.byref(is_initialized))
    return bool(is_initialized)


def _names_of_sm(components: str) -> list[str]:
    """Return the names under which a value of ``btl`` may refer to shared memory."""
    return [name for name in ("sm", "vader") if name in components.removeprefix("^").split(",")] or ["sm"]


def _allows_rdma(flags: str) -> bool:
    return any(flag in ("put", "get") or _number(flag) & _PUT_AND_GET for flag in flags.lower().split(","))


def _number(text: str) -> int:
    """Return the value of an integer parameter, or 0 if the text is none."""
    try:
        return int(text, 0)
    except ValueError:
        return 0
