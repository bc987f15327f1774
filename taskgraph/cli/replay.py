"""``taskgraph replay``."""

from __future__ import annotations

import bdb
import cProfile
import os
import pdb
import pstats
import runpy
import sys
from contextlib import nullcontext
from dataclasses import dataclass, replace

import click

from taskgraph.cli.driver import DriverCommand
from taskgraph.core.rank.error_ending import describe_error, users_traceback
from taskgraph.core.rank.threads.limit import thread_limit
from taskgraph.errors import UsageError
from taskgraph.graph.base_job import GraphJob, before_start
from taskgraph.graph.replay.file import TaskReplay
from taskgraph.graph.replay.player import Player
from taskgraph.notices import notice, say
from taskgraph.state.registry.own_device import uses_devices

_PROFILE_LINES = 25


@click.command(cls=DriverCommand)
@click.argument("file", metavar="FILE DRIVER.py [ARGUMENTS]...")
@click.option("--pdb", "debugs", is_flag=True, help="Open the debugger where the task raises an exception.")
@click.option("--profile", "profiles", is_flag=True, help="Print a profile of the epochs.")
@click.option("--trust", is_flag=True, help="Accept a file owned by another user. Its pickles can run any code.")
@click.pass_obj
def replay(driver: list[str], file: str, debugs: bool, profiles: bool, trust: bool) -> None:
    """Run one task of a graph again, in this process, and compare it with the real run.

    FILE is the .replay file that the job wrote. The driver runs up to the start of that job. The status is 1 if
    the task raises an exception, or if a value differs.
    """
    if not driver or not os.path.isfile(driver[0]):
        problem = f"{driver[0]} is not a file" if driver else "the driver is missing"
        raise click.UsageError(f"{problem}: run 'taskgraph replay FILE driver.py', followed by the driver's arguments")
    try:
        recorded = TaskReplay.read(file, trusting=trust)
    except UsageError as error:
        raise click.ClickException(str(error)) from None
    before_start.append(_Replaying(recorded, debugs, profiles).before_start)
    sys.argv = driver
    sys.path.insert(0, os.path.dirname(os.path.realpath(driver[0])))
    try:
        runpy.run_path(os.path.abspath(driver[0]), run_name="__main__")
    except _Replayed as replayed:
        sys.exit(replayed.args[0])
    except SystemExit as error:
        if error.code:
            raise
    finally:
        before_start.pop()
    raise click.ClickException(
        f"{driver[0]} did not start job {recorded.index.job!r}: pass the same arguments as in the real run"
    )


class _Replayed(BaseException):
    """Ends the driver with a status, before it would use the job's results."""


@dataclass(frozen=True)
class _Replaying:
    replay: TaskReplay
    debugs: bool
    profiles: bool

    def before_start(self, job: GraphJob) -> None:
        """Replay a job instead of starting it. Earlier jobs run, since the driver may need their results."""
        index, name = self.replay.index, job._config.name
        unsaved = replace(job._config, checkpoint=None, has_default_checkpoint=False, snapshots="auto", resume="auto")
        job._config = replace(unsaved, log=None, record=None, replay="off", faults="")
        if name in index.earlier_jobs:
            index.earlier_jobs.remove(name)
            say(f"running job {name!r} in this process first, because it precedes the job to replay")
            return
        job._config = replace(job._config, seed=index.seed, random_streams=index.random_streams, strict=0)
        with thread_limit.applied(job._config.threads or index.numerics.threads):
            raise _Replayed(self._play(job))

    def _play(self, job: GraphJob) -> int:
        index, config = self.replay.index, job._config
        # In a job array, the name ends with a number.
        if config.name not in (index.job, index.job.rpartition(".")[0]) or config.num_tasks != index.num_tasks:
            say(
                f"the replay is of job {index.job!r} with {index.num_tasks} tasks, but the driver starts "
                f"{config.name!r} with {config.num_tasks}: pass the arguments of the real run"
            )
            return 1
        say(f"replaying {self.replay}")
        player, failure, profile = None, None, cProfile.Profile()
        try:
            player = Player(job._program_for_replay(index.format), self.replay)
            with profile if self.profiles else nullcontext():
                player.run()
        except bdb.BdbQuit:
            return 1
        except Exception as error:
            failure = error
            click.echo(users_traceback(error).rstrip() or notice(describe_error(error)), err=True)
        if player is not None:
            if self.profiles:
                pstats.Stats(profile).sort_stats("cumulative").print_stats(_PROFILE_LINES)
            say(*player.report())
        if failure is not None and index.uses_devices and not uses_devices():
            say(
                "the job ran this task on a GPU, but this process uses none. A replay puts recorded tensors back on "
                "their device, since a CPU would not give bit-identical results: run it on a machine with the same "
                "kind of GPU"
            )
        if failure is not None and self.debugs:
            pdb.post_mortem(failure.__traceback__)
        return int(player is None or failure is not None or player.difference is not None)
