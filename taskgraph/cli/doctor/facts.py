"""What the doctor finds out, as plain values."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True, kw_only=True)
class HostFacts:
    """One host, as a rank there sees it.

    Attributes
    ----------
    directory, free_bytes, filesystem
        Where snapshots go, how much room is there, and the type of its filesystem.
    is_emptied_at_logout
        Whether systemd removes the user's files there when the last session ends.
    open_files, locked_bytes
        The limits of a rank. None: there is none.
    devices
        Its fast networks.
    checkpoint_problem
        Why it does not see what the first host has written to the place of the checkpoints. Empty: it does.
    """

    name: str
    directory: str
    free_bytes: int
    filesystem: str
    is_emptied_at_logout: bool
    open_files: int | None
    locked_bytes: int | None
    devices: list[str]
    checkpoint_problem: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkLink:
    """The way of messages from the first rank to the last one.

    Attributes
    ----------
    interface
        The interface whose counters have seen them, so that they went through TCP. Empty: they bypass the kernel.
    """

    hosts: list[str]
    latency_s: float
    bytes_per_s: float
    interface: str


@dataclass(slots=True, kw_only=True)
class Facts:
    """All that the doctor knows. A problem is the text of an error, or empty.

    Attributes
    ----------
    origin, slots, silent
        Where the hosts are listed, their slots, and those that do not answer.
    without_ulfm
        Why jobs are launched again after each death. Empty: they survive in place.
    survival_problem
        Why the job with a kill has not ended with the right result.
    checkpoint_filesystem
        The type of the filesystem of `checkpoint`, if that is a path.
    """

    mpi: str = ""
    mpi_problem: str = ""
    origin: str = ""
    slots: dict[str, int] = field(default_factory=dict)
    silent: list[str] = field(default_factory=list)
    hosts: list[HostFacts] = field(default_factory=list)
    link: NetworkLink | None = None
    without_ulfm: str = ""
    survival_problem: str = ""
    etcd: str = ""
    etcd_problem: str = ""
    checkpoint: str | None = None
    checkpoint_problem: str = ""
    checkpoint_filesystem: str = ""
