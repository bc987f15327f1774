"""Warnings that any rank may raise, but that the job logs only once."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable

from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.member import Member
from taskgraph.core.protocol.messages import Topic
from taskgraph.core.protocol.pacing import LimitMissed
from taskgraph.core.protocol.tree import tree_place
from taskgraph.core.system.transport import Transport
from taskgraph.ids import Epoch, Rank
from taskgraph.notices import say

log = logging.getLogger(__name__)


def report_pace(news: str, candidates: Callable[[], str] = str) -> None:
    """Print what ``max_lost_s`` costs, or warn that it cannot be met. Only one rank calls this."""
    if isinstance(news, LimitMissed):
        log.warning("%s", news + candidates())
    else:
        say(news + candidates())


class JobWarnings:
    """Passes the first warning on each subject up the commit tree, whose root logs it.

    The warning travels ahead of the rank's report of the epoch, so it reaches the root before the job can end. If
    the generation ends before that epoch is committed, the warning may have been dropped, and is sent again.
    """

    def __init__(self, rank: Rank, member: Member, transport: Transport | None) -> None:
        self._rank, self._member, self._transport = rank, member, transport
        self._parent: Rank | None = None
        self._subjects: set[str] = set()
        self._sent: list[tuple[Epoch, str, str]] = []
        """The warnings of this generation, each with an epoch whose commit proves that it has reached the root."""

    def adopt(self, decision: Decision) -> None:
        """Enter a generation, before the member does."""
        self._parent = tree_place(decision.live, self._rank).parent
        sent, self._sent = self._sent, []
        for epoch, subject, text in sent:
            if self._member.committed <= epoch:
                self._pass_on(subject, text, decision.boundary)

    def warn(self, subject: str, text: str) -> None:
        """Have the root log a warning, unless there has already been one on this subject."""
        if subject not in self._subjects:
            self._subjects.add(subject)
            self._pass_on(subject, text, self._member.strides.after(self._member.committed))

    def _pass_on(self, subject: str, text: str, epoch: Epoch) -> None:
        if self._parent is None or self._transport is None:
            log.warning("%s", text)
        else:
            self._sent.append((epoch, subject, text))
            self._transport.send_control(self._parent, Topic.WARNING, 0, json.dumps([subject, text]).encode())

    def receive(self, data: bytes) -> None:
        """Handle a warning from a child in the tree."""
        self.warn(*json.loads(data))
