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
    """The way of messages from the first rank to another one.

    Attributes
    ----------
    interface
        The interface whose counters have seen them, so that they went through TCP. Empty: they bypass the kernel.
    rdma_device
        The device whose counters have seen them, if any.
    """

    hosts: list[str]
    latency_s: float
    bytes_per_s: float
    interface: str
    rdma_device: str = ""


@dataclass(frozen=True, slots=True)
class ChannelTimes:
    """How long an array takes from the first rank to the last one: over a channel, and with mpi4py."""

    nbytes: int
    channel_s: float
    mpi4py_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class KilledJob:
    """What became of a graph that has lost a rank during large transfers.

    Attributes
    ----------
    problem
        Why it has not ended with the right result. Empty: it has.
    relaunch
        What it said if it was launched again. Empty: it has recovered in place.
    lasted_s
        For how long it went on after the kill, at least.
    interface, rdma_device
        The way of its messages, as in `NetworkLink`.
    """

    problem: str = ""
    relaunch: str = ""
    lasted_s: float = 0.0
    interface: str = ""
    rdma_device: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class UcxTrial:
    """How the option ``ucx_recovery`` does on a network that suits it.

    Attributes
    ----------
    is_set
        Whether the user's environment has the option.
    plain, tolerant
        The same links without it and with it. They are missing if that job has failed.
    killed
        The graph, with the option.
    """

    is_set: bool
    plain: list[NetworkLink]
    tolerant: list[NetworkLink]
    killed: KilledJob


@dataclass(slots=True, kw_only=True)
class Facts:
    """All that the doctor knows. A problem is the text of an error, or empty.

    Attributes
    ----------
    origin, slots, silent
        Where the hosts are listed, their slots, and those that do not answer.
    channel
        The times for some sizes. They are missing if their job has failed.
    without_ulfm
        Why jobs are launched again after each death. Empty: they survive in place.
    killed, survival_problem
        The job with a kill, under the user's settings, and its problem.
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
    channel: list[ChannelTimes] = field(default_factory=list)
    without_ulfm: str = ""
    killed: KilledJob | None = None
    survival_problem: str = ""
    ucx: UcxTrial | None = None
    etcd: str = ""
    etcd_problem: str = ""
    checkpoint: str | None = None
    checkpoint_problem: str = ""
    checkpoint_filesystem: str = ""
