"""Tell which way messages have taken, from the counters of this host's network devices."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import psutil

_PACKETS = ("counters/port_xmit_packets", "hw_counters/sent_pkts", "hw_counters/tx_pkts")  # drivers differ
_LONGEST_PACKET = 9000


class SentTraffic:
    """The traffic that this host has sent since the object was made."""

    def __init__(self) -> None:
        self._interfaces, self._devices = _bytes_of_interfaces(), _bytes_of_devices()

    def interface(self, sent_bytes: int) -> str:
        """Return the busiest interface if it has sent over a quarter of `sent_bytes`, or else an empty string."""
        return _busiest(self._interfaces, _bytes_of_interfaces(), sent_bytes)

    def rdma_device(self, sent_bytes: int) -> str:
        """Return the busiest RDMA device if it has sent over a quarter of `sent_bytes`, or else an empty string."""
        return _busiest(self._devices, _bytes_of_devices(), sent_bytes)


def _busiest(before: dict[str, int], after: dict[str, int], sent_bytes: int) -> str:
    grown = {name: after[name] - before[name] for name in before.keys() & after.keys()}
    return max((name for name in grown if grown[name] > sent_bytes / 4), key=grown.__getitem__, default="")


def _bytes_of_interfaces() -> dict[str, int]:
    return {name: counters.bytes_sent for name, counters in psutil.net_io_counters(pernic=True).items()}


def _bytes_of_devices() -> dict[str, int]:
    """Return an upper bound: not all drivers count bytes."""
    found: dict[str, int] = {}
    for port in Path("/sys/class/infiniband").glob("*/ports/*"):
        for counter in _PACKETS:
            with suppress(OSError, ValueError):
                sent = _LONGEST_PACKET * int((port / counter).read_text())
                found[port.parents[1].name] = found.get(port.parents[1].name, 0) + sent
                break
    return found
