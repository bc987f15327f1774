"""Warnings that any rank may have a reason for, and that the job logs once."""

from __future__ import annotations

import json
import logging

from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.messages import Topic
from taskgraph.core.protocol.pacing import LimitMissed
from taskgraph.core.protocol.tree import tree_place
from taskgraph.core.system.transport import Transport
from taskgraph.ids import Rank
from taskgraph.notices import say

log = logging.getLogger(__name__)


def report_pace(news: str) -> None:
    """Print what ``max_lost_s`` costs, or warn that it cannot be met. One rank calls this."""
    if isinstance(news, LimitMissed):
        log.warning("%s", news)
    else:
        say(news)


class JobWarnings:
    """Passes the first warning on each subject up the commit tree, whose root logs it.

    The warning travels ahead of the rank's report of the epoch, so it reaches the root before the job can end.
    """

    def __init__(self, rank: Rank, transport: Transport | None) -> None:
        self._rank, self._transport = rank, transport
        self._parent: Rank | None = None
        self._subjects: set[str] = set()

    def adopt(self, decision: Decision) -> None:
        """Enter a generation."""
        self._parent = tree_place(decision.live, self._rank).parent

    def warn(self, subject: str, text: str) -> None:
        """Have a warning logged, unless there was one on this subject."""
        if subject in self._subjects:
            return
        self._subjects.add(subject)
        if self._parent is None or self._transport is None:
            log.warning("%s", text)
        else:
            self._transport.send_control(self._parent, Topic.WARNING, 0, json.dumps([subject, text]).encode())

    def receive(self, data: bytes) -> None:
        """Handle the warning of a child."""
        self.warn(*json.loads(data))
