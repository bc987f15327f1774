"""Decide in etcd which host logs a warning that several have. `taskgraph.core.system.once` asks this."""

from __future__ import annotations

import os
from hashlib import blake2b

from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol.etcd_keys import WARNINGS
from taskgraph.errors import TaskgraphError
from taskgraph.ids import Rank

_MOST_CLAIMS = 64
"""Each claim is a key that stays until the job ends. Further warnings may be repeated by other hosts."""


class WarningClaims:
    """The claims of one rank."""

    def __init__(self, coordinator: Coordinator, rank: Rank) -> None:
        self._coordinator, self._rank, self._pid = coordinator, rank, os.getpid()
        self._remaining = _MOST_CLAIMS

    def claim(self, subject: str) -> bool:
        """Return False if another rank has claimed a subject before."""
        if self._remaining <= 0 or os.getpid() != self._pid:  # gRPC does not survive a fork
            return True
        self._remaining -= 1
        key = WARNINGS + blake2b(subject.encode(errors="replace"), digest_size=16).hexdigest()
        try:
            return self._coordinator.write({key: str(self._rank).encode()}, absent=[key])
        except TaskgraphError:
            self._remaining = 0  # the caller waits for the answer, so an outage may delay it only once
            return True
