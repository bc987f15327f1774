"""Install the hook of `taskgraph.trace` for a job with the ``faults`` or ``proof`` option.

The engine calls this hook at named points, such as the beginning of an epoch. The hook injects the faults that are due
there, and records events in the proof. Other jobs run without a hook.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from taskgraph import trace
from taskgraph.config import Config
from taskgraph.core.engine.site import ROOT, Site
from taskgraph.core.protocol.faults import Fault, expand, parse
from taskgraph.core.rank.probes.injection import Injector, of_rank
from taskgraph.core.rank.probes.proof import ProofWriter
from taskgraph.core.system.host_directory import HostDir
from taskgraph.ids import Epoch

log = logging.getLogger(__name__)


def probe(config: Config, site: Site, directory: HostDir) -> None:
    """Set the hook if the configuration needs one. Must be called before the framework starts any thread.

    Raises
    ------
    UsageError
        The faults do not fit this job, or the proof cannot be written.
    """
    proof = None
    if config.proof is not None:
        proof = ProofWriter(config.proof, site.rank, site.job)
        has_main = config.needs.recovers_in_place
        backups = config.backups_on(site.hosts)
        proof.write("start", hosts=site.hosts, tasks=config.num_tasks, backups=backups, has_main_rank=has_main)
    faults = expand(parse(config.faults), site.hosts, config.epochs)
    if site.rank == ROOT:
        _warn_of_impossible(faults, site)
    mine = of_rank(faults, site.rank, site.host_index, site.local)
    if mine or proof is not None:
        report = proof.fault if proof else _ignore
        trace.hook = _Both(proof, Injector(mine, directory, site.rank, site.index, report) if mine else None)


def _warn_of_impossible(faults: Iterable[Fault], site: Site) -> None:
    """Warn about faults that name a nonexistent rank or host.

    This is not an error, because the same faults apply to every job of a program, and a later job may have fewer ranks.
    """
    for fault in faults:
        for what, number, count in (("rank", fault.rank, len(site.hosts)), ("host", fault.host, len(set(site.hosts)))):
            if number is not None and number >= count:
                log.warning("fault not injected: %s: the last %s of this job is %d", fault, what, count - 1)


class _Both:
    """Calls both hooks: first the proof, then the injector, which may end the process."""

    def __init__(self, proof: ProofWriter | None, injector: Injector | None) -> None:
        self._hooks = [hook for hook in (proof, injector) if hook is not None]

    def __call__(self, point: str, subject: object) -> None:
        for hook in self._hooks:
            hook(point, subject)


def _ignore(fault: Fault, point: str, epoch: Epoch) -> None:
    """Do nothing: the log already contains the fault."""
