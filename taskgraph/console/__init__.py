"""What a job shows to people: its progress, survived failures, and why it failed."""

from taskgraph.console.progress import Progress
from taskgraph.console.reporter import Reporter, failure
from taskgraph.protocol.pulse import JobPosition

__all__ = ["JobPosition", "Progress", "Reporter", "failure"]
