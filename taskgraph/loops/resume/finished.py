"""For ``resume="idempotent"``: find a run that has finished, and compare a command with it before its program runs.

A run has *origins* (`taskgraph.loops.resume.provenance`): one in the final state of each task of a loop, and one that
``taskgraph run`` adds to the store when the whole command has succeeded.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from taskgraph.config import Config
from taskgraph.core.checkpoints.heartbeat import find_live, first_heartbeat
from taskgraph.core.checkpoints.reading import read_summary
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.checkpoints.time_limits import ask
from taskgraph.core.protocol.checkpoints import Manifest, in_order
from taskgraph.core.protocol.paths import differing, listed
from taskgraph.core.system.driver_source import arguments_of
from taskgraph.core.system.file_digests import digest_of_file, is_same_content
from taskgraph.core.system.invocation import command_directory, moves_since, with_moves
from taskgraph.core.system.surroundings import environment_of
from taskgraph.errors import UsageError
from taskgraph.ids import TaskId

Origin = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class FinishedRun:
    """The last run of a job, which has finished. The methods raise `CheckpointError` if the store fails.

    Attributes
    ----------
    manifest
        Its newest checkpoint.
    of_command
        The origin that ``taskgraph run`` has added, with the time of its end in ``"ended"``. None: there is none.
    """

    store: CheckpointStore
    manifest: Manifest
    of_command: Origin | None

    @classmethod
    def find(cls, config: Config) -> FinishedRun | None:
        """Return the last run of a job if it has finished, and no other one is alive."""
        if config.checkpoint is None:
            return None
        store = CheckpointStore(config.checkpoint, config.name, trusting=False, patience_s=config.checkpoint_timeout_s)
        finished = ask(store, store.finished)
        if not finished:
            return None
        found = ask(store, store.survey)
        newest = next(iter(in_order(found.complete, frozenset())), None)
        if newest is None or newest.origin not in finished or found.unfinished({**found.damaged, **found.too_new}):
            return None
        if find_live(store, first_heartbeat("", alone=True)).lives is not None:
            return None
        try:
            of_command = json.loads(ask(store, lambda: store.note_of_finish(newest.origin)))
        except ValueError:  # it is empty
            of_command = None
        return cls(store, newest, of_command)

    def add_origin(self, origin: Origin) -> None:
        """Record that the whole command has succeeded now."""
        note = json.dumps({**origin, "ended": time.time()}).encode()
        ask(self.store, lambda: self.store.finish(self.manifest.origin, note))

    def has_succeeded(self, program: Sequence[str], environ: Mapping[str, str]) -> bool:
        """Return whether this command is the last one of the job's name that has run to its end."""
        origin = self.of_command or {}
        moves = moves_since(origin.get("temporary", {}), environ)
        return bool(origin) and not any(_changes_of_command(origin, program, environ, moves))

    def changes(
        self, tasks: Iterable[TaskId], program: Sequence[str], driver: str | None, environ: Mapping[str, str]
    ) -> list[str]:
        """Return a phrase for each difference between a command and this run.

        Parameters
        ----------
        tasks
            The tasks whose source and input files to compare.
        program, driver, environ
            The words of the command, the file that it runs, and its environment.
        """
        summaries = [read_summary(self.store, self.manifest, task) for task in tasks]
        origins = [summary.origin for summary in summaries if summary is not None and "source" in summary.origin]
        ended = self.manifest.written
        if self.of_command is not None:
            origins, ended = [self.of_command, *origins], self.of_command["ended"]
        if not origins:  # a checkpoint of format 2
            return []
        moves = moves_since(origins[0].get("temporary", {}), environ)
        return [
            *_changes_of_command(origins[0], program, environ, moves),
            *(f"{path} has changed" for path in _edited_source(origins, driver, moves)),
            *(f"{path} has changed" for path in _changed_inputs(origins, ended, moves)),
        ]

    def describe(self) -> str:
        """Return the message for a command that has nothing to do."""
        when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(self.manifest.written))
        return f"job {self.store.job!r} has finished (on {when}) and does not run again: see {self.store.url}"

    def refusal(self, changes: Sequence[str]) -> UsageError:
        """Return the error for a command that differs."""
        return UsageError(
            f"job {self.store.job!r} at {self.store.url} has finished with another program or other inputs: "
            f"{listed(dict.fromkeys(changes), '; ')}. resume='idempotent' keeps its results. Give this job another "
            "name=, add steps to the finished run with resume='require', or replace it with resume='auto'"
        )


def _changes_of_command(
    origin: Origin, program: Sequence[str], environ: Mapping[str, str], moves: Mapping[str, str]
) -> Iterator[str]:
    launch = origin.get("launch")
    if launch is None:  # an earlier release has noted only what the program had made of its directory and environment
        launch = {"arguments": origin["command"][1:]}
    if "directory" in launch and with_moves(launch["directory"], moves) != command_directory():
        yield f"the working directory is {command_directory()} and was {launch['directory']}"
    if [with_moves(word, moves) for word in launch["arguments"]] != arguments_of(program):
        yield f"the command line arguments are {arguments_of(program)} and were {launch['arguments']}"
    now = environment_of([with_moves(path, moves) for path, _ in origin["source"].values()], origin["run"], environ)
    then = launch.get("environment", now)
    for name in sorted(differing(then, now)):
        yield f"the environment variable {name} differs"


def _edited_source(origins: Sequence[Origin], driver: str | None, moves: Mapping[str, str]) -> list[str]:
    digests = set()
    for origin in origins:
        for module, (path, digest) in origin["source"].items():
            is_driver = module == "__main__" and driver is not None
            digests.add((os.path.abspath(str(driver)) if is_driver else with_moves(path, moves), digest))
    return sorted(path for path, digest in digests if digest_of_file(path) != digest)


def _changed_inputs(origins: Sequence[Origin], ended: float, moves: Mapping[str, str]) -> Iterator[str]:
    """Yield the input files that differ, and were changed after the end.

    The digests are from the start of the run, which may have written these files itself, also in compiled code. A file
    that is gone shows no other case: it is usual to clean up after a run.
    """
    written = {path for origin in origins for path in origin.get("written", ())}
    digests = {path: digest for origin in origins for path, digest in origin["files"].items() if path not in written}
    for path, digest in digests.items():
        path_now = with_moves(path, moves)
        try:
            is_newer = os.stat(path_now).st_ctime > ended
        except OSError:
            continue
        if is_newer and not is_same_content(digest, digest_of_file(path_now), is_copy=path_now != path):
            yield path_now
