"""Collect the facts: on this machine, and by small jobs with ranks on each host."""

from __future__ import annotations

import json
import re
import secrets
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from taskgraph.cli.doctor.facts import ChannelTimes, Facts, HostFacts, KilledJob, NetworkLink, UcxTrial
from taskgraph.cli.doctor.probe import MARK
from taskgraph.cli.doctor.ring import KILL_EPOCH
from taskgraph.config import from_environment, variable_of
from taskgraph.core.checkpoints.place import locate
from taskgraph.core.etcd.server import find_etcd
from taskgraph.core.system.mpi_version import built_with
from taskgraph.core.system.network import fast_devices
from taskgraph.core.system.survival import Survival
from taskgraph.core.system.user_directory import filesystem_of
from taskgraph.errors import TaskgraphError
from taskgraph.launch.hostfile import HostOptions
from taskgraph.launch.supervisor.launch import Launch
from taskgraph.option_values import STORE
from taskgraph.texts import without_login

RETRIES_S = 45.0
"""How long a graph goes on after the kill, on a network that retries, in seconds. With UCX's defaults a sender gives up
after 8 to 35 s, depending on the device, and an idle connection is probed after 20 s."""
LAUNCHER_S = 20.0
"""How long it goes on if the launcher is expected to end it, in seconds. mpirun takes about a second for that, in which
a short graph would recover and finish, although no real job would."""
LIMIT_S = 120.0 + RETRIES_S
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
    try:
        facts.mpi, facts.without_ulfm = (
            str(built_with() if launch.uses_srun else launch.launcher.mpi),
            launch.why_relaunched,
        )
        jobs = _Jobs(launch, flags, living)
        with _written(facts, checkpoint, jobs.environ) as arguments:
            looked = jobs.run(["look", *arguments])
    except TaskgraphError as error:
        facts.mpi_problem = str(error)
        return facts
    facts.hosts, facts.mpi_problem = looked.hosts(list(living)), looked.problem
    if facts.mpi_problem:
        return facts
    facts.link = looked.links[0]
    if not facts.etcd_problem:
        facts.channel = jobs.time_channel()
        facts.killed = jobs.kill_a_rank(in_place=not facts.without_ulfm)
        facts.survival_problem = facts.killed.problem
        if launch.choice is not None and launch.choice.suits_ucx:
            facts.ucx = _try_ucx(jobs, looked.links, facts.killed, is_set=launch.choice.survival is Survival.UCX)
    return facts


def _try_ucx(jobs: _Jobs, links: list[NetworkLink], killed: KilledJob, *, is_set: bool) -> UcxTrial:
    """Repeat with the other value of the option what is needed to judge it."""
    other = {variable_of("ucx_recovery"): str(int(not is_set))}
    other_links = jobs.run(["look", ""], other).links
    if is_set:
        return UcxTrial(is_set=True, plain=other_links, tolerant=links, killed=killed)
    killed = jobs.kill_a_rank(other, in_place=True)
    return UcxTrial(is_set=False, plain=links, tolerant=other_links, killed=killed)


class _Answers(NamedTuple):
    """What the ranks of a program have printed, also if it has failed."""

    printed: list[dict[str, Any]]
    stderr: str
    problem: str

    def hosts(self, order: list[str]) -> list[HostFacts]:
        found = {one["host"]["name"]: HostFacts(**one["host"]) for one in self.printed if "host" in one}
        return [found[name] for name in sorted(found, key=lambda name: ([*order, name].index(name), name))]

    @property
    def links(self) -> list[NetworkLink]:
        return [NetworkLink(**link) for one in self.printed for link in one.get("links", ())]


class _Jobs:
    """Runs the programs of `taskgraph.cli.doctor.probe`.

    Each host gets one rank. The first gets more if it has the slots, so that two ranks of one machine outlive the kill.
    """

    def __init__(self, launch: Launch, flags: Sequence[str], slots: Mapping[str, int]) -> None:
        ranks_of = dict.fromkeys(slots, 1)
        for first in list(slots)[:1]:
            ranks_of[first] = min(slots[first], 2) if len(slots) > 1 else min(max(slots[first], 2), 3)
        self._ranks = sum(ranks_of.values())
        self._has_retries = len(slots) > 1 and any(device.suits_ucx for device in fast_devices())
        self._words = ["-n", str(self._ranks), *flags, *HostOptions.split(launch.options).others]
        if not launch.is_on_this_machine:
            self._words += ["--host", ",".join(f"{host}:{ranks}" for host, ranks in ranks_of.items())]
        self.environ = {
            name: value for name, value in launch.environ.items() if name.removeprefix("TASKGRAPH_") not in _OF_A_JOB
        }
        # UCX chooses its transport by the size of the job: rc_mlx5 for a few ranks, and dc_mlx5 for many. These
        # variables let it choose for our few ranks what it would for the whole allocation.
        # https://github.com/openucx/ucx/blob/v1.20.1/src/ucp/core/ucp_context.c#L346
        self.environ.setdefault("UCX_NUM_EPS", str(max(sum(slots.values()), self._ranks)))
        self.environ.setdefault("UCX_NUM_PPN", str(max([1, *slots.values(), *ranks_of.values()])))

    def time_channel(self) -> list[ChannelTimes]:
        """Time a channel and mpi4py."""
        printed = self.run(["compare", str(self._ranks)]).printed
        return [ChannelTimes(**one["channel"]) for one in printed if "channel" in one]

    def kill_a_rank(self, more: Mapping[str, str] | None = None, *, in_place: bool) -> KilledJob:
        """Run the graph, and kill its last rank while large values are on their way.

        `in_place` says whether the job is expected to recover without a relaunch.
        """
        retries_s = RETRIES_S if self._has_retries else 0
        lasts_s = retries_s if in_place else LAUNCHER_S
        kill = {variable_of("faults"): f"kill rank={self._ranks - 1} epoch={KILL_EPOCH} phase=send.pending"}
        done = self.run(["survive", str(self._ranks), str(lasts_s)], {**kill, **(more or {})})
        if done.problem or not done.printed[-1]["is_right"]:
            return KilledJob(problem=done.problem or "its result is wrong")
        if "fault injected" not in done.stderr:
            return KilledJob(problem=f"the rank was not killed: {_gist(done.stderr)}")
        # A job that has refused to recover in place may still finish before its launcher ends it, which proves nothing.
        refusal = re.search("the job is relaunched: (.*)", done.stderr)
        relaunch = refusal[1] if refusal and in_place else _gist(done.stderr) if done.printed[-1]["attempt"] else ""
        return KilledJob(relaunch=relaunch, lasted_s=lasts_s, **done.printed[-1]["way"])

    def run(self, arguments: Sequence[str], more: Mapping[str, str] | None = None) -> _Answers:
        """Run a program, with more variables."""
        run = [sys.executable, "-m", "taskgraph", "run", "--relaunches", "2", "--no-replace", *self._words]
        command, environ = [*run, "-m", "taskgraph.cli.doctor.probe", *arguments], {**self.environ, **(more or {})}
        try:
            done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, env=environ, timeout=LIMIT_S)
            output, problem = (done.stdout, done.stderr), ""
        except subprocess.TimeoutExpired as late:
            output, problem = (late.stdout or b"", late.stderr or b""), f"it did not finish within {LIMIT_S:.0f} s. "
        stdout, stderr = (text.decode(errors="replace") for text in output)
        printed = [json.loads(found) for found in re.findall(rf"{MARK}(\{{.*\}})", stdout)]
        if problem or done.returncode or all("host" in one for one in printed):
            problem += _gist(stderr + "".join(re.findall(r"UCX +ERROR.*\n", stdout)))
        return _Answers(printed, stderr, problem)


def _gist(text: str) -> str:
    said = [line.strip() for line in text.splitlines() if line.strip("- ")]
    return " ".join(said if len(said) <= 8 else [*said[:5], "...", *said[-2:]]) or "it printed no error message"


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
    if checkpoint is not None and STORE.read(checkpoint) is not None:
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
