"""Start Open MPI's daemon in a pod. The launcher writes a command for ssh and a shell; neither is involved here."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path

from taskgraph.core.system.processes import Process, all_processes, name
from taskgraph.errors import UsageError

DAEMON = "prted"
_START_S = 0.5
"""How long to wait for a daemon that cannot start at all to exit, in seconds."""
_PROFILE = re.compile(r"\(\s*test ! -r \./\.profile \|\| \. \./\.profile;(.*)\)", re.DOTALL)
_SETTINGS = re.compile(r"(\w+=[^;]*;\s*export \w+\s*;\s*)*")
_SWITCHES = re.compile(r"--(daemonize|allow-run-as-root|debug[a-z-]*|leave-session-attached)")
_PARAMETERS = ("--prtemca", "--pmixmca", "--mca")


def daemon_arguments(command: str) -> list[str]:
    """Return the arguments of the daemon in the launcher's command. Its path and its variables are not used.

    Raises
    ------
    UsageError
        The command is anything else than the start of a daemon.
    """
    command = command.strip()
    if for_sh := _PROFILE.fullmatch(command):
        command = for_sh[1].strip()
    settings = _SETTINGS.match(command)
    assert settings is not None
    try:
        program, *arguments = shlex.split(command[settings.end() :])
    except ValueError:
        raise UsageError(f"{command[:80]!r} is not a command") from None
    if Path(program).name != DAEMON:
        raise UsageError(f"an agent starts only Open MPI's {DAEMON}, not {program!r}")
    at = 0
    while at < len(arguments):
        if arguments[at] in _PARAMETERS and at + 2 < len(arguments):
            at += 3
        elif _SWITCHES.fullmatch(arguments[at]):
            at += 1
        else:
            raise UsageError(f"an agent does not start {DAEMON} with {arguments[at]!r}")
    return arguments


def start_daemon(launcher: Path, arguments: Sequence[str], environ: Mapping[str, str]) -> None:
    """Start the daemon that belongs to a launcher of this machine. It ends when the launcher that asked for it does.

    Raises
    ------
    UsageError
        It is not installed, or does not start.
    """
    beside = shutil.which(DAEMON, path=launcher.parent)
    program = beside or shutil.which(DAEMON, path=environ.get("PATH"))
    if program is None:
        raise UsageError(f"{DAEMON} is neither beside {launcher} nor on PATH: install Open MPI 5 in the image")
    prefix = launcher.parent.parent
    if beside and prefix != Path("/usr"):  # a wheel or an environment is not where it was built
        libraries = ":".join(filter(None, [str(prefix / "lib"), environ.get("LD_LIBRARY_PATH")]))
        environ = {"PRTE_PREFIX": str(prefix), "PMIX_PREFIX": str(prefix), **environ, "LD_LIBRARY_PATH": libraries}
    try:
        daemon = subprocess.Popen([program, *arguments], stdin=subprocess.DEVNULL, env=environ)
    except OSError as error:
        raise UsageError(f"{program} failed to start: {error}") from error
    reaper = threading.Thread(target=daemon.wait, name="taskgraph-daemon", daemon=True)
    reaper.start()
    reaper.join(_START_S)
    if daemon.returncode:
        raise UsageError(f"{program} exited with status {daemon.returncode}")


def daemons() -> list[Process]:
    """Return the daemons that run in this pod."""
    return [process for process in all_processes() if name(process) == DAEMON]
