"""The SIGTERM with which Kubernetes tells a pod to end."""

from __future__ import annotations

import signal
import time
from types import FrameType

_MARGIN_S = 3.0


class PodNotice:
    """Takes SIGTERM from its creation on.

    Parameters
    ----------
    grace_s
        The time from SIGTERM to SIGKILL.
    """

    def __init__(self, grace_s: float) -> None:
        self.grace_s = grace_s
        self._at: float | None = None
        signal.signal(signal.SIGTERM, self._on_signal)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self._at = self._at or time.monotonic()

    @property
    def is_given(self) -> bool:
        """Whether the pod was told to end."""
        return self._at is not None

    @property
    def since_s(self) -> float:
        """How long ago that was, in seconds; 0 before."""
        return 0.0 if self._at is None else time.monotonic() - self._at

    @property
    def is_due(self) -> bool:
        """Whether the pod has to end now. If it were killed, that would count as a crash."""
        return self.since_s > self.grace_s - _MARGIN_S
