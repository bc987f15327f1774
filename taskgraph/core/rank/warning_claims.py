"""Log a warning on only one host, even if several hosts have the same warning.

Before it logs, a rank claims the warning's subject by creating a key in etcd, and only the first claim succeeds.
`taskgraph.core.system.once` chooses one rank within each host, and then calls this module to choose among the hosts.
"""

from __future__ import annotations

import os
from hashlib import blake2b

from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol.etcd_keys import WARNINGS
from taskgraph.errors import TaskgraphError
from taskgraph.ids import Rank

_MOST_CLAIMS = 64
"""The limit per rank, since each claim is a key that stays until the job ends. Further warnings may be repeated."""


class WarningClaims:
    """The claims of one rank."""

    def __init__(self, coordinator: Coordinator, rank: Rank) -> None:
        self._coordinator, self._rank, self._pid = coordinator, rank, os.getpid()
        self._remaining = _MOST_CLAIMS

    def claim(self, subject: str) -> bool:
        """Claim `subject`, and return False if another rank has claimed it first. When in doubt, return True."""
        if self._remaining <= 0 or os.getpid() != self._pid:  # gRPC does not survive a fork
            return True
        self._remaining -= 1
        key = WARNINGS + blake2b(subject.encode(errors="replace"), digest_size=16).hexdigest()
        try:
            return self._coordinator.write({key: str(self._rank).encode()}, absent=[key])
        except TaskgraphError:
            self._remaining = 0  # stop trying: each call blocks its caller, so an outage should delay it only once
            return True
