"""For ``resume="idempotent"``: let ``taskgraph run`` leave a program that has finished alone.

The script may empty its files in its first line, so this is decided before any rank starts, from the environment and
from the options that the source shows. A program with `taskgraph.steps` that computes its options decides for itself
(`taskgraph.loops.steps.already_finished`).
"""

from __future__ import annotations

import logging
import os
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from taskgraph.config import Config
from taskgraph.core.checkpoints.place import locate
from taskgraph.core.system.driver_source import arguments_of, shows_steps, source_of
from taskgraph.core.system.file_digests import digest_of_file
from taskgraph.errors import CheckpointError, UsageError
from taskgraph.loops.resume.finished import FinishedRun, Origin
from taskgraph.loops.resume.provenance import describe_command

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class IdempotentCommand:
    """A command whose job has ``resume="idempotent"``.

    Attributes
    ----------
    config
        Only the options that find the checkpoints are those of the job.
    origin
        What the command starts from.
    """

    program: Sequence[str]
    environ: Mapping[str, str]
    config: Config
    origin: Origin

    @classmethod
    def of(cls, program: Sequence[str], environ: Mapping[str, str], config: Config) -> IdempotentCommand:
        """Describe a command that is about to run, given its `taskgraph.core.system.driver_source.shown_config`."""
        driver, *modules = map(os.path.abspath, source_of(program))
        run = secrets.token_hex(8)
        paths = {"__main__": driver} | {path: path for path in modules}
        named = [os.path.abspath(word.rpartition("=")[2]) for word in arguments_of(program)]
        origin = {
            "run": run,
            "source": {module: [path, digest_of_file(path)] for module, path in paths.items()},
            "files": {path: digest for path in named if (digest := digest_of_file(path))},
        }
        return cls(program, environ, config, origin | describe_command(program, paths.values(), run, environ))

    def finished_run(self) -> FinishedRun | None:
        """Return the run that has done all that this command would do, or None.

        Raises
        ------
        UsageError
            The job has finished with another program or other inputs.
        CheckpointError
            A directory of this machine cannot be read.
        """
        try:
            run = FinishedRun.find(self.config)
        except (CheckpointError, UsageError):
            if self._has_local_store():
                raise
            return None  # the program may bring the credentials or the variables that the store needs
        # A job with `taskgraph.steps` ends with its program. After any other, the script may have had more to do,
        # or this may be the next command of a shell loop. The job then decides, as under every launcher.
        if run is None or not (shows_steps(self.program) or run.has_succeeded(self.program, self.environ)):
            return None
        driver = self.origin["source"]["__main__"][0]
        if changes := run.changes(range(run.manifest.num_tasks), self.program, driver, self.environ):
            raise run.refusal(changes)
        return run

    def note_success(self) -> None:
        """Record beside the checkpoints that the whole command has succeeded."""
        try:
            if (run := FinishedRun.find(self.config)) is not None:
                run.add_origin(self.origin)
        except (CheckpointError, UsageError) as error:
            log.warning("the job has finished, but 'taskgraph run' cannot record that: %s", error)

    def _has_local_store(self) -> bool:
        with suppress(CheckpointError, UsageError):
            return locate(str(self.config.checkpoint), self.environ).is_local
        return False
