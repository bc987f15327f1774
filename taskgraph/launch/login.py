"""Probe hosts by logging in to them in the way that the MPI launcher does.

Before a relaunch, and during a slow start, ``taskgraph run`` has to know which hosts are alive. A site may have given
the launcher another port, key or program for its logins, and a plain ``ssh`` would then fail on every healthy host. So
this module reads the launcher's settings. Where they do not tell how it logs in, all hosts count as alive.
https://github.com/openpmix/prrte/blob/v3.0.14/src/mca/plm/ssh/plm_ssh_component.c
"""

from __future__ import annotations

import itertools
import os
import shutil
import subprocess
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from taskgraph.core.system import mpi_settings, slurm
from taskgraph.core.system.addresses import takes_connection
from taskgraph.core.system.mpi_settings import MCA, selects

_CONNECT_S = 3
_ANSWER_S = 10.0
_WITHOUT_SSH = ("PBS_JOBID", "LSB_JOBID", "PE_HOSTFILE", "LOADL_STEP_ID")
"""These batch systems start the launcher's daemons themselves."""
_HYDRA_OPTIONS = {"-launcher": "", "-bootstrap": "", "-launcher-exec": "_EXEC", "-bootstrap-exec": "_EXEC"}
_HYDRA_VARIABLES = ("HYDRA_LAUNCHER", "HYDRA_BOOTSTRAP", "I_MPI_HYDRA_BOOTSTRAP")


def living_hosts(
    hosts: Sequence[str], options: Sequence[str], environ: Mapping[str, str], launcher: str | None = None
) -> Collection[str]:
    """Return the hosts on which a launcher can start ranks, given its options and its path."""
    if slurm.in_batch_job(environ):
        return slurm.live_hosts(hosts, environ)
    commands = login_commands(options, environ, launcher)
    return _those_that(lambda host: not commands or any(_logs_in(one, host, environ) for one in commands), hosts)


def reachable_hosts(
    hosts: Sequence[str], options: Sequence[str], environ: Mapping[str, str], launcher: str | None = None
) -> Collection[str]:
    """Return the hosts whose ssh port may accept a connection, if the launcher starts ranks through ssh.

    A login can time out on a host that is busy starting ranks, but its kernel accepts a connection all the same. A host
    behind a proxy cannot be asked in this way, so it counts as reachable.
    """
    commands = [] if slurm.in_batch_job(environ) else list(filter(_is_ssh, login_commands(options, environ, launcher)))

    def accepts(command: Sequence[str], host: str) -> bool:
        settings = _ssh_settings(command, host, environ)
        address = f"{settings.get('hostname', host)}:{settings.get('port', 22)}"
        return _has_proxy(settings) or takes_connection(address, _CONNECT_S)

    return _those_that(lambda host: any(accepts(command, host) for command in commands), hosts)


def login_commands(options: Sequence[str], environ: Mapping[str, str], launcher: str | None = None) -> list[list[str]]:
    """Return the commands with which a launcher may log in, each without the host. Empty: that is not known.

    Since version 5, the runtime of Open MPI has its own variables and files. Whether it also obeys ``OMPI_MCA_``
    variables and Open MPI's files depends on the release. If these make a difference, both commands are returned.
    """
    if any(variable in environ for variable in _WITHOUT_SSH):
        return []
    if (of_hydra := _of_hydra(options, environ)) is not None:
        return of_hydra
    explicit, defaults = _runtime_settings(options, environ, launcher)
    commands: list[list[str]] = []
    for of_open_mpi in ({}, mpi_settings.effective(environ, options, launcher)):
        used = [*explicit, of_open_mpi, *defaults]
        plm = _setting(used, "plm") or ""
        agents = (_setting(used, "plm_ssh_agent", "plm_rsh_agent", "orte_rsh_agent") or "ssh : rsh").split(":")
        agent = next((words for words in map(str.split, agents) if words and _is_on_path(words[0], environ)), None)
        if agent is None or not (selects(plm, "ssh") or selects(plm, "rsh")):
            return []
        command = agent + (_setting(used, "plm_ssh_args", "plm_rsh_args") or "").split()
        if command not in commands:
            commands.append(command)
    return commands


def _runtime_settings(
    options: Sequence[str], environ: Mapping[str, str], launcher: str | None
) -> tuple[list[dict[str, str]], list[dict[str, str]]]:
    """Return the runtime's settings from options and variables, and those from its files, each the strongest first."""
    given, site = mpi_settings.of_options(options), mpi_settings.site_directory(environ, launcher)
    variables = {name.replace("PRTE_MCA_", MCA): one for name, one in environ.items() if name.startswith("PRTE_MCA_")}
    files = [Path(environ.get("HOME", "~"), ".prte/mca-params.conf").expanduser()]
    files += [site / "prte-mca-params.conf"] if site else []
    tuned = map(mpi_settings.of_file, mpi_settings.tune_files(given))
    return [given, *tuned, variables], list(map(mpi_settings.of_file, files))


def _setting(layers: Sequence[Mapping[str, str]], *names: str) -> str | None:
    return next((layer[MCA + name] for layer in layers for name in names if MCA + name in layer), None)


def _of_hydra(options: Sequence[str], environ: Mapping[str, str]) -> list[list[str]] | None:
    """Return the `login_commands` of the launcher of MPICH and Intel MPI, or None if it has been given no setting."""
    settings = {
        name.removeprefix(prefix): value
        for prefix in _HYDRA_VARIABLES
        for name, value in environ.items()
        if name.startswith(prefix)
    }
    settings |= {_HYDRA_OPTIONS[one]: value for one, value in itertools.pairwise(options) if one in _HYDRA_OPTIONS}
    if not settings:
        return None
    kind, arguments = settings.get("", "ssh"), settings.get("_EXTRA_ARGS") or settings.get("_EXEC_EXTRA_ARGS", "")
    program = settings.get("_EXEC", kind)
    return [[program, *arguments.split()]] if kind in ("ssh", "rsh") and _is_on_path(program, environ) else []


def _logs_in(command: Sequence[str], host: str, environ: Mapping[str, str]) -> bool:
    if _is_ssh(command):
        # ssh takes the first value of an option, so the launcher's own arguments prevail. Through a proxy, the timeout
        # would have to cover the login there too.
        timeout = [] if _has_proxy(_ssh_settings(command, host, environ)) else ["-o", f"ConnectTimeout={_CONNECT_S}"]
        command = [*command, "-x", "-o", "BatchMode=yes", *timeout]
    return _output([*command, host, "true"], environ) is not None


def _is_ssh(command: Sequence[str]) -> bool:
    return os.path.basename(command[0]) == "ssh"


def _is_on_path(program: str, environ: Mapping[str, str]) -> bool:
    return shutil.which(program, path=environ.get("PATH")) is not None


def _ssh_settings(command: Sequence[str], host: str, environ: Mapping[str, str]) -> dict[str, str]:
    """Return what the user's configuration and the arguments of ssh say about a host."""
    lines = (_output([*command, "-G", host], environ) or "").splitlines()
    return dict(line.partition(" ")[::2] for line in lines)


def _has_proxy(settings: Mapping[str, str]) -> bool:
    return any(settings.get(name, "none") != "none" for name in ("proxyjump", "proxycommand"))


def _output(command: Sequence[str], environ: Mapping[str, str]) -> str | None:
    """Return what a command prints, or None if it fails or takes too long."""
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=_ANSWER_S, env=environ, check=True
        )
    except (OSError, subprocess.SubprocessError):
        return None
    return os.fsdecode(done.stdout)


def _those_that(passes: Callable[[str], bool], hosts: Sequence[str]) -> list[str]:
    with ThreadPoolExecutor(64) as pool:
        return list(itertools.compress(hosts, pool.map(passes, hosts)))
