"""Collect the facts: on this machine, and by two jobs with one rank on each host."""

from __future__ import annotations

import json
import secrets
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from taskgraph.cli.doctor.facts import Facts, HostFacts, NetworkLink
from taskgraph.cli.doctor.probe import MARK, STEPS
from taskgraph.config import from_environment
from taskgraph.core.checkpoints.place import locate, without_login
from taskgraph.core.etcd.server import find_etcd
from taskgraph.core.system.user_directory import filesystem_of
from taskgraph.errors import TaskgraphError
from taskgraph.launch.hostfile import HostOptions
from taskgraph.launch.supervisor.launch import Launch

LIMIT_S = 120.0
_OF_A_JOB = ("CHECKPOINT", "CHECKPOINT_EVERY", "NAME", "NUM_TASKS", "RESUME", "FAULTS", "BACKUPS")


def examine(launch: Launch, flags: Sequence[str], checkpoint: str | None) -> Facts:
    """Try the hosts of a launch. `flags` are the options of ``taskgraph run`` that it was made with.

    Raises
    ------
    UsageError
        The list of hosts cannot be read.
    """
    slots, living = launch.hosts_now(None), launch.hosts_now(())
    facts = Facts(origin=launch.origin, slots=dict(slots), silent=[host for host in slots if host not in living])
    _find_etcd(facts, launch.environ)
    ranks = max(len(living), 2)
    hosts = ",".join(f"{host}:{ranks // len(living)}" for host in living)
    words = ["-n", str(ranks), *flags, *HostOptions.split(launch.options).others]
    words += [] if launch.is_on_this_machine else ["--host", hosts]
    environ = {name: one for name, one in launch.environ.items() if name.removeprefix("TASKGRAPH_") not in _OF_A_JOB}
    try:
        facts.mpi, facts.without_ulfm = str(launch.launcher.mpi), launch.why_relaunched
        with _written(facts, checkpoint, environ) as arguments:
            found = _run(words, ["look", *arguments], environ)
    except TaskgraphError as error:
        facts.mpi_problem = str(error)
        return facts
    facts.hosts, facts.link = [HostFacts(**host) for host in found["hosts"]], NetworkLink(**found["link"])
    if not facts.etcd_problem:
        try:
            kill = {"TASKGRAPH_FAULTS": f"kill rank={ranks - 1} step={STEPS // 2}", "TASKGRAPH_BACKUPS": "1"}
            facts.survival_problem = "" if _run(words, ["survive"], environ | kill) else "its result is wrong"
        except TaskgraphError as error:
            facts.survival_problem = str(error)
    return facts


def _find_etcd(facts: Facts, environ: Mapping[str, str]) -> None:
    if endpoints := from_environment("etcd", environ):
        facts.etcd = f"yours, at {','.join(endpoints)}"
        return
    try:
        program = find_etcd()
        said = subprocess.run([program, "--version"], capture_output=True, text=True, timeout=30, check=True).stdout
        facts.etcd = f"each job starts its own: {program}, version {said.splitlines()[0].rpartition(' ')[2]}"
    except TaskgraphError:
        facts.etcd_problem = "etcd is not installed"
    except (OSError, subprocess.SubprocessError, IndexError) as error:
        facts.etcd_problem = f"etcd cannot be run: {error}"


@contextmanager
def _written(facts: Facts, checkpoint: str | None, environ: Mapping[str, str]) -> Iterator[list[str]]:
    """Keep a small file at the place of the checkpoints. Yield its name and the place, if that has worked."""
    token, place = f"doctor-{secrets.token_hex(4)}", None
    if checkpoint is not None:
        facts.checkpoint = without_login(checkpoint)
        try:
            place = locate(checkpoint, environ)
            if place.is_local:
                place.fs.makedirs(place.path, exist_ok=True)
                facts.checkpoint_filesystem = filesystem_of(Path(place.path))
            place.fs.pipe_file(f"{place.path}/{token}", b"taskgraph doctor\n")
        except Exception as error:  # each kind of store has its own
            facts.checkpoint_problem, place = str(error), None
    try:
        yield [token] if place is None or checkpoint is None else [token, checkpoint]
    finally:
        if place is not None:
            with suppress(Exception):
                place.fs.rm_file(f"{place.path}/{token}")


def _run(words: Sequence[str], arguments: Sequence[str], environ: Mapping[str, str]) -> Any:
    """Run a program of `taskgraph.cli.doctor.probe`, and return its answer. Raises TaskgraphError."""
    run = [sys.executable, "-m", "taskgraph", "run", "--relaunches", "2", *words]
    command = [*run, "-m", "taskgraph.cli.doctor.probe", *arguments]
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, env=environ, timeout=LIMIT_S
        )
    except subprocess.TimeoutExpired:
        raise TaskgraphError(f"it did not finish within {LIMIT_S:.0f} s") from None
    for line in done.stdout.splitlines():
        if MARK in line and not done.returncode:
            return json.loads(line.partition(MARK)[2])
    said = [line.strip() for line in done.stderr.splitlines() if line.strip("- ")]
    raise TaskgraphError(
        " ".join(said if len(said) <= 8 else [*said[:5], "...", *said[-2:]]) or "it printed no error message"
    )
