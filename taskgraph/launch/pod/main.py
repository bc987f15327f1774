"""The life of a pod, from the start of its container to its exit status."""

from __future__ import annotations

import os
import signal
import tempfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from taskgraph.core.engine.keeper.relaunch_wait import AGENT
from taskgraph.core.protocol.stopping import WARNINGS
from taskgraph.core.system.mpi_version import built_with
from taskgraph.core.system.processes import Process
from taskgraph.errors import UsageError
from taskgraph.launch.kubernetes.daemon import start_daemon
from taskgraph.launch.kubernetes.identity import Identity
from taskgraph.launch.mpirun import find_launcher
from taskgraph.launch.pod.agent import Agent
from taskgraph.launch.pod.leader import Leader
from taskgraph.launch.pod.notice import PodNotice
from taskgraph.launch.pod.plan import PodPlan
from taskgraph.launch.pod.worker import work

_DRIVER = "/usr/local/nvidia/lib64"
"""Where GKE mounts the driver of the GPUs. Only images of NVIDIA look there by themselves."""


def run_pod(plan: PodPlan, say: Callable[[str], None]) -> int:
    """Do the work of this pod, and return its exit status.

    Raises
    ------
    UsageError
        This is no pod of the manifest, or its image lacks something.
    """
    identity = Identity.of(os.environ)
    notice = PodNotice(plan.grace_s)
    for warning in WARNINGS:
        signal.signal(warning, lambda number, frame: None)  # only a supervisor can act on it
    _complete_environment()
    launcher = find_launcher(built_with(), os.environ)
    if not launcher.survives_ranks:
        raise UsageError(f"this image has {launcher.mpi}, but pods need Open MPI 5: install taskgraph-mpi[openmpi]")
    with closing(Agent(identity, lambda words: start_daemon(Path(launcher.path), words, os.environ))) as agent:
        return work(agent, notice, say) if identity.index else Leader(agent, notice, plan, say).run()


def _complete_environment() -> None:
    """Set what a login would have set: the user of a pod need not exist in its image."""
    if not os.access(os.environ.get("HOME", ""), os.W_OK):
        os.environ["HOME"] = tempfile.gettempdir()
    for name, value in {"SHELL": "/bin/sh", "USER": "taskgraph", "PYTHONHASHSEED": "0"}.items():
        os.environ.setdefault(name, value)
    if os.path.isdir(_DRIVER) and _DRIVER not in (libraries := os.environ.get("LD_LIBRARY_PATH", "")).split(":"):
        os.environ["LD_LIBRARY_PATH"] = f"{libraries}:{_DRIVER}".removeprefix(":")
    os.environ.setdefault("TASKGRAPH_CHECKPOINT", "off")  # the default folder would be lost with its pod
    os.environ[AGENT] = " ".join(map(str, Process.current()))
