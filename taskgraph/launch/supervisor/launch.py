"""What the user has asked ``taskgraph run`` for, and the command that starts each attempt."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import field, replace
from functools import cached_property, partial

from taskgraph.config import variable_of
from taskgraph.core.program_needs import OF_GRAPHS, ProgramNeeds
from taskgraph.core.protocol.pulse import Pulse
from taskgraph.core.protocol.strength import SUSPECT, Plan, place, same_hosts
from taskgraph.core.system import slurm
from taskgraph.core.system.cores import count_cores
from taskgraph.core.system.driver_source import may_set_flag, shows_default, shows_steps
from taskgraph.core.system.launcher import LONE_RANK
from taskgraph.core.system.mpi_settings import effective
from taskgraph.core.system.mpi_version import built_with
from taskgraph.core.system.network import fast_devices, forced_transport, lost_to_ulfm
from taskgraph.core.system.survival import ASKED, OVER_UCX, UCX_ADVICE, Survival, SurvivalChoice, choose
from taskgraph.core.system.thread_variables import OPENMP, SUPPLIED, count_in, count_of_environment, count_of_slurm
from taskgraph.data_classes import dataclass
from taskgraph.errors import TaskgraphError, UsageError
from taskgraph.launch.batch_hosts import hosts_of_environment
from taskgraph.launch.hostfile import HostOptions
from taskgraph.launch.hosts import (
    Hosts,
    ListedHosts,
    ThisMachine,
    is_this_machine,
    keeping_last,
)
from taskgraph.launch.login import living_hosts, reachable_hosts
from taskgraph.launch.lone_rank import without_variables
from taskgraph.launch.mpirun import Launcher, Where, find_launcher, keeps_children, launch_line, srun_line
from taskgraph.launch.preload import preloading
from taskgraph.launch.torchrun import as_under_torchrun

_SPREADS = re.compile(r"map-by (node|ppr)|bynode|pernode|npersocket|ppn|perhost|(^| )-N ", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Command:
    """How to start an attempt.

    Attributes
    ----------
    line
        The program and its arguments.
    keeps_children
        True if this process has a child for as long as any rank runs.
    is_crowded
        True if some host has more ranks than cores.
    is_hydra
        True for the launcher of MPICH and the MPIs that derive from it.
    survives
        True if MPI can go on without a dead rank.
    """

    line: Sequence[str]
    keeps_children: bool
    is_crowded: bool
    is_hydra: bool = False
    survives: bool = False


@dataclass(kw_only=True)
class Launch:
    """A program, and where and how to launch it.

    Attributes
    ----------
    options
        The user's options for the launcher.
    hosts
        Where the job may run. None: on the hosts that `options` or a batch system list, else on this machine.
    ranks
        The number of ranks. None: one for each slot, also on hosts that are added later.
    spares
        The hosts that only take the place of others, or how many of the last hosts do.
    torch
        Whether ranks get the variables of torchrun.
    ulfm
        Whether ranks go on when one dies, if the launcher can do that. None: unless that costs a fast network.
    uses_srun
        Whether ``srun`` starts the ranks, in place of the launcher of the MPI.
    relaunches
        The maximum number of relaunches, which torchrun tells its workers.
    min_ranks
        The least number of ranks with which a program that needs devices may go on. None: it needs all.
    left_out, has_devices, is_misled
        What the attempts so far have shown: the hosts to do without, whether the ranks need a device each, and whether
        Open MPI's variables make the only rank fail.
    """

    program: Sequence[str]
    environ: Mapping[str, str]
    options: Sequence[str] = ()
    hosts: Hosts | None = None
    ranks: int | None = None
    spares: int | Collection[str] = 0
    torch: bool = False
    ulfm: bool | None = None
    uses_srun: bool = False
    relaunches: int = 0
    min_ranks: int | None = None
    left_out: set[str] = field(default_factory=set)
    has_devices: bool = False
    is_misled: bool = False

    @property
    def has_lone_rank(self) -> bool:
        """Whether Open MPI's launcher starts a single rank."""
        return self.first.ranks == 1 and not self.uses_srun and self.launcher.mpi.name == "Open MPI"

    @property
    def hides_variables(self) -> bool:
        """Whether that rank runs without the launcher's variables (`taskgraph.launch.lone_rank`)."""
        return (self.is_misled or self.environ.get(LONE_RANK) == "1") and self.has_lone_rank

    # ---- where ----

    @cached_property
    def allocation(self) -> slurm.Allocation | None:
        """The Slurm allocation that the job runs in."""
        return slurm.allocation(self.environ)

    @cached_property
    def _listed(self) -> HostOptions:
        return HostOptions.split(self.options)

    @cached_property
    def _source(self) -> tuple[str, Hosts]:
        def living(hosts: Sequence[str]) -> Collection[str]:
            return living_hosts(hosts, self.options, self.environ, self._launcher_path)

        if self.hosts is not None:
            return "the cluster", self.hosts
        if self._listed.words:
            read = keeping_last(partial(self._listed.read, self._cores))
            return shlex.join(self._listed.words), ListedHosts(read, living)
        if (allocation := self.allocation) is not None:
            return f"Slurm's job {allocation.job}", ListedHosts(lambda: allocation.slots, living)
        if (found := hosts_of_environment(self.environ, self._cores)) is not None:
            return found[0], ListedHosts(keeping_last(found[1]), living)
        return "this machine", ThisMachine(self.ranks or self._cores)

    @property
    def origin(self) -> str:
        """Where the hosts come from, for people."""
        return self._source[0]

    def hosts_now(self, running: Collection[str] | None) -> Mapping[str, int]:
        """Return the slots of the hosts, as `Hosts.answering` does."""
        return self._source[1].answering(running)

    def has_lost(self, hosts: Collection[str], *, are_busy: bool) -> bool:
        """Probe the hosts of an attempt, and return whether one of them is gone. This may take seconds.

        While the attempt keeps its hosts busy, they need only accept a connection. Afterwards a login has to succeed.
        """
        silent = sorted(set(hosts).difference(self.hosts_now(())))
        excused = reachable_hosts(silent, self.options, self.environ, self._launcher_path) if are_busy else ()
        return len(excused) < len(silent)

    @property
    def spare_hosts(self) -> list[str]:
        """The hosts that only take the place of others."""
        return self._spares_among(self.first.slots)

    @property
    def is_on_this_machine(self) -> bool:
        """Whether the job has no other hosts."""
        return isinstance(self._source[1], ThisMachine)

    @cached_property
    def _cores(self) -> int:
        return count_cores(os.sched_getaffinity(0) if self.allocation is None else range(os.cpu_count() or 1))

    @cached_property
    def first(self) -> Plan:
        """The plan of the first attempt. Raises UsageError."""
        slots = self.hosts_now(None)
        if not slots:
            raise UsageError(f"{self.origin} names no host")
        spares = self._spares_among(slots)
        strength = sum(count for host, count in slots.items() if host not in spares)
        return place(slots, self.ranks or strength, before={}, spares=spares, needs_all=True, spreads=self._spreads)

    def _spares_among(self, hosts: Collection[str]) -> list[str]:
        others = [host for host in hosts if not is_this_machine(host)]
        if isinstance(self.spares, int):
            spares, text = others[len(others) - self.spares :], str(self.spares)
            is_possible = self.spares <= min(len(others), len(hosts) - 1)
        else:
            spares = [host for host, names in same_hosts(others, self.spares).items() if names]
            text, is_possible = ",".join(self.spares), len(set(self.spares)) == len(spares) < len(hosts)
        if not is_possible:
            raise UsageError(
                f"--spare-hosts {text} does not match the job's hosts ({', '.join(hosts)}): spare hosts must be among "
                "them, and cannot include this machine. List them in --hostfile or --host, or ask Slurm for more hosts"
            )
        return spares

    @property
    def _spreads(self) -> bool:
        return self.hosts is not None or bool(_SPREADS.search(" ".join(self.options)))

    def plan(
        self,
        before: Plan,
        first_ranks: int,
        pulse: Pulse | None,
        deaths: Mapping[str, int],
        *,
        needs_all: bool,
        running: Collection[str] = (),
    ) -> Plan:
        """Return the plan of another attempt. This may take some seconds.

        Parameters
        ----------
        before, first_ranks
            The plan of the last attempt, and the number of ranks of the first one.
        pulse
            The last news of the job.
        deaths
            How often ranks have died on each host.
        needs_all
            Whether the job needs as many ranks as at first.
        running
            The hosts that have live ranks.
        """
        alive = [host for host, names in same_hosts(before.ranks_of, running).items() if names]
        can_grow = self.ranks is None and pulse is not None and not needs_all and pulse.needs.recovers_in_place
        most = pulse.tasks * pulse.ranks_per_worker if pulse is not None and can_grow else 0
        slots = self.hosts_now(alive)
        counts = {host: sum(deaths[one] for one in names) for host, names in same_hosts(slots, deaths).items()}
        needed = () if pulse is not None and pulse.has_copies else alive or before.ranks_of  # for their snapshots
        suspects = [host for host in slots if counts[host] >= SUSPECT and not (host in needed or is_this_machine(host))]
        plan = place(
            self.room(slots),
            max(first_ranks, most),
            before=before.ranks_of,
            spares=self.spare_hosts,
            strength=first_ranks,
            suspects=sorted(suspects, key=counts.__getitem__, reverse=True),
            needs_all=needs_all,
            spreads=self._spreads,
        )
        return replace(plan, slots=slots)

    def room(self, slots: Mapping[str, int]) -> dict[str, int]:
        """Return how many ranks each of some hosts can take without sharing, given their slots."""
        usable = {host: count for host, count in slots.items() if host not in self.left_out}
        return {host: min(count, self._devices(host)) if self.has_devices else count for host, count in usable.items()}

    def fits_devices(self, plan: Plan) -> bool:
        """Return whether no ranks of a plan have to share a device. NCCL would refuse them."""
        return not self.has_devices or all(ranks <= self._devices(host) for host, ranks in plan.ranks_of.items())

    def _devices(self, host: str) -> int:
        """Return for how many ranks a host is known to have devices."""
        return self.first.ranks_of.get(host) or max(self.first.ranks_of.values())

    # ---- how ----

    @cached_property
    def launcher(self) -> Launcher:
        """The launcher of the MPI."""
        return find_launcher(built_with(), self.environ)

    @property
    def _launcher_path(self) -> str | None:
        with suppress(TaskgraphError):  # under srun there may be no launcher, and else the launch reports that
            return None if self.allocation is not None else self.launcher.path
        return None

    @cached_property
    def _ranks_on_first_host(self) -> int:
        return next(iter(self.first.ranks_of.values()))

    @cached_property
    def _threads(self) -> int:
        return count_of_slurm(self.environ, self._ranks_on_first_host) or count_in(self.environ.get(OPENMP, "")) or 1

    @cached_property
    def _supplied_threads(self) -> int | None:
        """The number of threads for every attempt. None: the user or the program sets the variable."""
        if self.environ.get(OPENMP) or OPENMP in " ".join(self.options) or shows_default(self.program, OPENMP):
            return None
        if option := count_in(self.environ.get(variable_of("threads"), "")):
            return option
        if self.torch:  # as torchrun does: the other CPUs of a rank are for the workers of its loaders
            return count_cores(os.sched_getaffinity(0)) if max(self.first.ranks_of.values()) == 1 else 1
        return count_of_environment(self.environ, self._ranks_on_first_host) or 1

    @property
    def environ_of_ranks(self) -> dict[str, str]:
        """The environment of an attempt. Without a number, each unbound rank would start a thread for every core."""
        count = self._supplied_threads
        return {**self.environ, **({} if count is None else {OPENMP: str(count), SUPPLIED: str(count)})}

    def _exceeds_cores(self, plan: Plan) -> bool:
        """Return whether the ranks of a host need more cores than Slurm has given. It counts each hardware thread."""
        if self.allocation is None:
            return False
        cores = self.allocation.cores * self._cores // (os.cpu_count() or 1)
        return max(plan.ranks_of.values()) * self._threads > cores

    def _cpus_per_rank(self, allocation: slurm.Allocation, plan: Plan) -> int | None:
        """Return how many CPUs srun gives each rank. None: all ranks may use all CPUs of the job."""
        if not self.torch:
            inherited = count_in(self.environ.get("SLURM_CPUS_PER_TASK", "")) or 1  # srun may take this by itself
            return self._threads if max(self._threads, inherited) > 1 else None
        if "SLURM_CPUS_PER_TASK" not in self.environ:
            return None
        # The workers of loaders need all CPUs, but srun may take the job's number from the environment. So the ranks
        # ask for their shares of the host.
        cpus = slurm.cpus_of_hosts(allocation.slots, self.environ)
        shares = [cpus.get(host, 0) // ranks for host, ranks in plan.ranks_of.items()]
        return max(min(shares), self._threads)

    @cached_property
    def _mpi_of_srun(self) -> list[str]:
        is_chosen = any(option.startswith("--mpi") for option in self.options)
        return [] if is_chosen else slurm.mpi_option(built_with(), self.environ)

    @cached_property
    def _shows_steps(self) -> bool:
        return self.ulfm is None and shows_steps(self.program)

    @cached_property
    def choice(self) -> SurvivalChoice | None:
        """How the job can survive on its network. None: it is relaunched on any network."""
        if self.ulfm is False or self.uses_srun or self._shows_steps or not self.launcher.survives_ranks:
            return None
        if self.launcher.lacks_ulfm:
            return SurvivalChoice(Survival.NONE, "this Open MPI was built without ULFM")
        settings = effective(self.environ, self.options, self.launcher.path)
        forced = forced_transport(settings, fast_devices(), is_local=len(self.first.slots) == 1)
        if self.ulfm and forced is not None:
            raise UsageError(f"--ulfm does not work with {forced.setting}: remove one of them")
        insists = self.ulfm or "--with-ft" in self.options
        device = lost_to_ulfm(settings, self.launcher.path) if len(self.first.slots) > 1 and not insists else None
        wants_ucx = not insists and may_set_flag(self.program, "ucx_recovery", self.environ)
        return choose(forced, device, wants_ucx=wants_ucx, version=self.launcher.mpi.version)

    @property
    def for_network(self) -> str:
        """Why each death takes a new launch although the user has not asked for that, and the way out. Or empty."""
        if self.choice is None or self.choice.survival is not Survival.NONE:
            return ""
        return self.choice.why_not_ulfm + (f". {UCX_ADVICE}" if self.choice.suits_ucx else "")

    @property
    def why_relaunched(self) -> str:
        """Why each death takes a new launch. Empty: a job may survive in place."""
        if self.uses_srun or self.ulfm is False:
            return "srun ends all ranks when one dies" if self.uses_srun else "--no-ulfm"
        if self._shows_steps:
            return "the program uses tg.steps"
        return self.for_network if self.launcher.survives_ranks else "only Open MPI 5 can continue when a rank dies"

    def command(
        self, plan: Plan, *, is_again: bool = False, needs: ProgramNeeds = OF_GRAPHS, errand: Sequence[str] = ()
    ) -> Command:
        """Return the command that starts an attempt.

        Parameters
        ----------
        is_again
            Whether there was another attempt before.
        needs
            What the program is known to need. Unless it recovers in place ULFM saves nothing, and its ranks would wait
            for one that dies before it reaches the loop.
        errand
            A program to start in place of the user's.
        """
        allocation, cpus = self.allocation, os.cpu_count() or 1
        # The launcher finds these hosts by itself, and the user's options place the ranks on them.
        is_of_slurm = allocation is not None and self.hosts is None and not self._listed.words
        is_as_given = is_of_slurm and not self.spares and plan == self.first
        is_listed = self.hosts is None and allocation is None and not self.is_on_this_machine
        where = Where(
            ranks=plan.ranks,
            cores=self._cores,
            threads=self._threads,
            is_confined=allocation is None and len(os.sched_getaffinity(0)) < cpus,
            oversubscribed=plan.crowding > 1 or (allocation is not None and allocation.cores > cpus),
            slots={} if is_as_given else plan.ranks_of,
            exceeds_slots=plan.crowding > 1,
            hosts=len(plan.slots if is_as_given else plan.ranks_of),
            is_here=is_listed and all(map(is_this_machine, plan.ranks_of)),
            in_slurm=allocation is not None,
            again=is_again,
            is_unbound=self.torch or self._exceeds_cores(plan),
        )
        if self.is_on_this_machine:
            where = replace(where, slots={})
        options, environ = self._listed.others, {**self.environ_of_ranks, "TASKGRAPH_SUPERVISED": ""}
        program = preloading(without_variables(self.program) if self.hides_variables else self.program, self.environ)
        if self.torch:
            program = as_under_torchrun(program, plan.ranks_of, options, self.relaunches, self.environ)
        program = errand or program
        if self.uses_srun:
            if allocation is None:
                raise UsageError("--launcher srun works only in a Slurm job: start it with sbatch or salloc")
            options = [*self._mpi_of_srun, *(["--cpu-bind=none"] if self.torch else []), *options]
            srun, cpus_per_rank = slurm.find_srun(self.environ), self._cpus_per_rank(allocation, plan)
            line = srun_line(srun, plan.ranks_of, cpus_per_rank, options, program, in_order=self.torch)
            return Command(line, False, where.is_crowded)
        has_process_group = self.torch and not self.ulfm  # that survives no death
        survival = Survival.NONE
        if needs.recovers_in_place and not has_process_group and self.choice is not None:
            survival = self.choice.survival
        asked = ["-x", f"{OVER_UCX}={ASKED}"] if survival is Survival.UCX and not errand else []
        line = launch_line(self.launcher, where, [*asked, *options], program, environ, ulfm=survival is Survival.ULFM)
        is_hydra = self.launcher.mpi.name != "Open MPI"
        survives = survival is not Survival.NONE or "--with-ft" in options
        return Command(line, keeps_children(where, options, environ), where.is_crowded, is_hydra, survives)
