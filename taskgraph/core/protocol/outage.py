"""What a job does when etcd fails: when it gives up, and which answers etcd may have lost.

A healthy job does not need etcd, so etcd may be down for long. The limit is short only where something waits for etcd.
"""

from __future__ import annotations

STILL_S = 600.0
"""How long a job may make no progress while the user's etcd does not answer, in seconds."""


def gives_up(away_s: float, still_s: float, *, own: bool, failure_known: bool, lost_after_s: float) -> bool:
    """Return True if the job must end because etcd does not answer.

    Parameters
    ----------
    away_s
        Seconds since etcd last answered.
    still_s
        Seconds since this rank last finished an epoch.
    own
        Whether the job started its own etcd. A user may need longer to repair theirs.
    failure_known
        Whether a rank is dead, so that the job needs etcd to begin a new generation.
    lost_after_s
        The option `etcd_lost_after_s`.
    """
    if own or failure_known:
        return away_s > lost_after_s
    return min(away_s, still_s) > STILL_S


def is_lasting(sent_in: int, read_in: int) -> bool:
    """Return True if etcd can no longer lose an answer or a watch event.

    An etcd with one member, older than 3.5.5 or 3.4.21, answers and notifies watchers before it has written its log. If
    it is killed at that moment, the write is lost (etcd issue 14370). But it answers a read only when its log contains
    everything that it had sent before the read arrived. So the caller reads once more after each answer or event.

    Parameters
    ----------
    sent_in
        The raft term of the answer or event.
    read_in
        The raft term of a read that began after the answer or event had arrived. Each start of etcd begins a new term,
        so equal terms mean that it is still the same process.
    """
    return sent_in == read_in
