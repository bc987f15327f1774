"""The configuration of a keeper. The rank that starts the keeper passes it in a file."""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Mapping
from typing import Literal

from taskgraph.config import Placement
from taskgraph.core.program_needs import OF_GRAPHS, ProgramNeeds
from taskgraph.core.protocol import typed_json
from taskgraph.core.system.processes import Process
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.data_classes import dataclass
from taskgraph.ids import Host, Rank

EtcdPart = Literal["none", "serve", "stand by", "elsewhere"]


def program_id(job: str, variables: Mapping[str, str]) -> str:
    """Return a digest of the Slurm job id, the job's name, the command-line arguments and the given variables."""
    # The program may have put non-strings into argv.
    words = [os.environ.get("SLURM_JOB_ID", ""), job, *map(str, sys.argv[1:])]
    words += variables.values()
    return hashlib.sha256(os.fsencode("\0".join(words))).hexdigest()[:16]


@dataclass(frozen=True, slots=True, kw_only=True)
class KeeperSpec:
    """The configuration of one keeper.

    Attributes
    ----------
    job, attempt_id
        The name of the job, and the id of its attempt.
    host
        The host of the keeper.
    ranks
        The ranks of that host, in the order of their lines in the status table.
    job_ranks
        The number of ranks on all hosts.
    backups, placement, needs
        The options of the job.
    lease_s
        Seconds without a heartbeat after which the host is declared dead.
    abort_grace_s
        How long ranks get to notice that the job has failed before they are killed, in seconds.
    etcd_lost_after_s
        Seconds without an answer after which the job gives up on etcd, see `taskgraph.core.protocol.outage`.
    launcher
        The launcher's processes on this machine. The job is over as soon as one of them has exited.
    etcd
        This keeper's role for etcd. ``"serve"``: start the job's own etcd, and write its address to the host's
        directory. ``"stand by"``: another host on the same machine runs etcd, and this keeper takes over if that host's
        keeper dies. ``"elsewhere"``: etcd runs on another machine. ``"none"``: the job uses the user's etcd.
    several_machines
        Whether ranks on other machines have to connect to the job's etcd.
    supervised
        The option of the same name, see `taskgraph.core.system.supervised`.
    supervisor
        The process that relaunches the job if its launcher exits early, or None if it does not run on this machine.
    writes_checkpoints
        Whether the job writes checkpoints, so that it can stop early.
    has_default_checkpoint
        Whether these go into the default folder, which may never show that the job has finished.
    ends_launcher
        Whether the keeper must terminate the launcher if all ranks of this host die. It would otherwise return 0.
    session
        The launcher's session directory, if the launcher would return 0 after losing a daemon. Otherwise empty.
    launch_id
        An id that all jobs of one launch, or of one supervisor, share. Sweepers use it to find their directories.
    program
        The result of `program_id`.
    """

    job: str
    attempt_id: str
    host: Host
    ranks: tuple[Rank, ...]
    backups: int
    placement: Placement
    lease_s: float
    abort_grace_s: float
    job_ranks: int = 1
    etcd_lost_after_s: float = 60.0
    launcher: tuple[Process, ...] = ()
    etcd: EtcdPart = "none"
    several_machines: bool = False
    supervised: str | None = None
    supervisor: Process | None = None
    needs: ProgramNeeds = OF_GRAPHS
    writes_checkpoints: bool = False
    has_default_checkpoint: bool = False
    ends_launcher: bool = False
    session: str = ""
    launch_id: str = ""
    program: str = ""

    @property
    def attempt(self) -> SupervisedAttempt | None:
        """The attempt that this keeper belongs to, or None if the job has no supervisor."""
        return SupervisedAttempt.of(self.supervised)

    def encode(self) -> str:
        """Return the configuration as JSON."""
        return typed_json.dumps(self).decode()

    @classmethod
    def decode(cls, text: str) -> KeeperSpec:
        """Decode the result of `encode`."""
        return typed_json.loads(cls, text)
