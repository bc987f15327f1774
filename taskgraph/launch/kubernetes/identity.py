"""What a pod learns about itself from Kubernetes: the manifest asks for it, and the agent reads it."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from taskgraph.data_classes import dataclass
from taskgraph.errors import UsageError

PORT = 7654
"""The port of each agent."""
SECRET = Path("/var/run/secrets/taskgraph")
"""Where a pod has the files of the Secret."""

_BATCH = "batch.kubernetes.io"
JOB_LABEL = f"{_BATCH}/job-name"
FIELDS = {
    "TG_POD_ADDRESS": "status.podIP",
    "TG_POD_JOB": f"metadata.labels['{JOB_LABEL}']",
    "TG_POD_JOB_UID": f"metadata.labels['{_BATCH}/controller-uid']",
    "TG_POD_FAILURES": f"metadata.annotations['{_BATCH}/job-index-failure-count']",
    "TG_POD_IGNORED_FAILURES": f"metadata.annotations['{_BATCH}/job-index-ignored-failure-count']",
    "TASKGRAPH_NODE": "spec.nodeName",
}
"""The variables of a pod's environment that Kubernetes fills in, and from which field."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """One pod of a Job.

    Attributes
    ----------
    service
        The name that resolves to the addresses of all pods.
    first
        The name that resolves to the address of pod 0.
    uid, index, address, predecessors
        As in `taskgraph.launch.pods.Pod`.
    port, secret
        The port of the agents, and the directory with their credentials.
    """

    service: str
    first: str
    uid: str
    index: int
    address: str
    predecessors: int = 0
    port: int = PORT
    secret: Path = SECRET

    @classmethod
    def of(cls, environ: Mapping[str, str]) -> Identity:
        """Read the environment of a pod.

        Raises
        ------
        UsageError
            It is not that of a pod from the manifest, or the pod has no IPv4 address.
        """
        if missing := [name for name in ("JOB_COMPLETION_INDEX", *FIELDS) if name not in environ]:
            raise UsageError(
                f"{missing[0]} is not set: this command is for the pods of 'taskgraph kubernetes manifest'"
            )
        address, job = environ["TG_POD_ADDRESS"], environ["TG_POD_JOB"]
        if ":" in address:
            raise UsageError(
                f"this pod has the address {address}: Open MPI needs a cluster whose pods have IPv4 as their primary "
                "address"
            )
        return cls(
            service=job,
            first=f"{job}-0.{job}",
            uid=environ["TG_POD_JOB_UID"],
            index=int(environ["JOB_COMPLETION_INDEX"]),
            address=address,
            predecessors=int(environ["TG_POD_FAILURES"] or 0) + int(environ["TG_POD_IGNORED_FAILURES"] or 0),
        )
