"""What a pool prints. Its epochs and tasks mean nothing to its users, and the ranks' times are not its calls' times."""

from __future__ import annotations

from dataclasses import replace

from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.lost_time import Ledger
from taskgraph.core.protocol.pulse import JobPosition
from taskgraph.core.record.model import Record
from taskgraph.core.record.words import counted, several
from taskgraph.core.watch.console.reporter import Reporter
from taskgraph.core.watch.timeline import Recovered
from taskgraph.notices import notice


class PoolReporter(Reporter):
    """Speaks of calls and of ``main``."""

    def resumes(self, checkpoint: Name, where: str, *, is_over: bool) -> None:
        """Print that the job resumes."""
        self._print(notice(f"main starts again, with the recorded results of checkpoint {checkpoint} at {where}"))

    def relaunched(self, number: int, decision: Decision) -> None:
        """Print that the job was launched again."""
        records = "with" if decision.boundary else "without"
        self._print(notice(f"relaunch {number} starts main again, {records} its recorded results"))

    def recovered(self, recovered: Recovered) -> None:
        """Print which ranks were lost."""
        before, after = recovered.before, recovered.decision
        if lost := [rank for rank in before.live if rank not in after.host_of]:
            text = f"{several('rank', lost)} lost; the pool continues on {counted(len(after.live), 'rank')}"
            if before.layout.primary(0) in lost:
                text += f", and rank {after.layout.primary(0)} takes over main"
            self._print(notice(text))

    def closed(self, record: Record, kept_at: str | None) -> None:
        """Print no summary of times."""

    def survived(self, ledger: Ledger, position: JobPosition) -> None:
        """Print how many failures the job has survived."""
        self._print(notice(f"{counted(ledger.failures, 'failure')} survived"))

    def failed(self, ending: Ending) -> None:
        """Print why the job has failed."""
        super().failed(replace(ending, task=None, epoch=None))
