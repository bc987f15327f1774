"""Decide when a job gives up during an outage of etcd, and which of etcd's responses a crash could still undo.

A healthy job does not need etcd, so it can tolerate a long outage of an etcd that the user runs. The timeout is short
only if a recovery is waiting for etcd, or if the job started etcd itself.
"""

from __future__ import annotations

STILL_S = 600.0
"""The time in seconds that a job may go without progress while the user's etcd does not respond."""


def gives_up(away_s: float, still_s: float, *, own: bool, failure_known: bool, lost_after_s: float) -> bool:
    """Return True if the job must end because etcd does not answer.

    Parameters
    ----------
    away_s
        Seconds since etcd last answered.
    still_s
        Seconds since this rank last finished an epoch.
    own
        Whether the job started its own etcd. An etcd that the user runs gets more time, since a person may have to
        repair it.
    failure_known
        Whether a rank is dead, so that the job needs etcd to begin a new generation.
    lost_after_s
        The option `etcd_lost_after_s`.
    """
    if own or failure_known:
        return away_s > lost_after_s
    return min(away_s, still_s) > STILL_S


def is_lasting(sent_in: int, read_in: int) -> bool:
    """Return True if a crash of etcd can no longer undo a response or a watch event.

    Before versions 3.5.5 and 3.4.21, an etcd with a single member responds and notifies watchers before it has written
    its log. If it is killed at that moment, the write is lost (https://github.com/etcd-io/etcd/issues/14370). However,
    it answers a read only once its log contains everything that it had sent before the read arrived. The caller
    therefore confirms each response or event with one more read.

    Parameters
    ----------
    sent_in
        The raft term of the response or event.
    read_in
        The raft term of a read that began after the response or event had arrived. Each start of etcd begins a new
        term, so equal terms prove that etcd has not restarted in between.
    """
    return sent_in == read_in
