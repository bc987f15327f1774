"""Make sure that an interrupted program does not compute the same finished jobs forever."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import field, replace

from taskgraph.core.checkpoints.series import StoreMark
from taskgraph.core.protocol import typed_json
from taskgraph.core.stored.rules import Reason, StartVerdict
from taskgraph.data_classes import dataclass


@dataclass(frozen=True, slots=True)
class Repeats:
    """The finished jobs that an interrupted program has computed again.

    Each entry has the origin of the run that the job discarded first. A job that later discards a run with another
    origin has thus lost the work of its repeat too, whereas one that was killed before its first checkpoint has not.

    Attributes
    ----------
    since_progress
        The jobs that it has repeated since it last did new work, by a key for their place in the program.
    for_outputs
        The jobs that it has repeated for lost outputs, by their stored names. Each does so once, so this is progress.
    is_cleared
        Whether the driver was seen to remove outputs. The next run cannot see that again for the jobs that this run
        does not reach, since their files are gone by then.
    """

    since_progress: Mapping[str, str] = field(default_factory=dict)
    for_outputs: Mapping[str, str] = field(default_factory=dict)
    is_cleared: bool = False

    def after(self, key: str, name: str, verdict: StartVerdict, *, has_skipped: bool) -> Repeats:
        """Return the record once a job computes. A driver that `has_skipped` jobs by itself is getting further."""
        if verdict.reason is Reason.LOST_OUTPUTS:
            return replace(self, since_progress={}, for_outputs={name: verdict.repeats, **self.for_outputs})
        is_progress = has_skipped or not (verdict.repeats or key in self.since_progress)
        repeated = {} if is_progress else {key: verdict.repeats, **self.since_progress}
        return Repeats(repeated, self.for_outputs, self.is_cleared or verdict.is_cleared)

    def is_stalled(self, key: str, verdict: StartVerdict) -> bool:
        """Return whether a job starts afresh for the second time since the program last did new work."""
        return bool(verdict.repeats) and self.since_progress.get(key, verdict.repeats) != verdict.repeats


def read_repeats(mark: StoreMark) -> Repeats:
    """Return the content of a `repeats_mark`."""
    with suppress(ValueError):
        return typed_json.loads(Repeats, mark.read() if mark.name else "")
    return Repeats()
