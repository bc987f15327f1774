"""Let ``taskgraph run`` skip a program that has finished, if its job has ``resume="idempotent"``.

The script may empty its files in its first line, so this is decided before any rank starts, from the environment and
from the options that the source shows. A program with `taskgraph.steps` that computes its options decides for itself
(`taskgraph.loops.steps.already_finished`).

Any other script is skipped only if each of its jobs would return its results, and the driver's own files are unchanged
too. In doubt it is started, and its jobs decide.
"""

from __future__ import annotations

import ast
import logging
import os
import secrets
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from importlib.util import find_spec

from taskgraph.config import Config, variable_of
from taskgraph.core.checkpoints.place import locate
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.checkpoints.time_limits import ask
from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.checkpoints import in_order
from taskgraph.core.protocol.job_facts import JobFacts, LatestRun
from taskgraph.core.stored.file_notes import HASHED_BY_EACH
from taskgraph.core.stored.finished_run import FinishedRun, Origin, describe_command
from taskgraph.core.stored.job_files import JobFiles
from taskgraph.core.system.driver_source import arguments_of, imported_modules, shows_steps, source_of
from taskgraph.core.system.fingerprints import MOST_HASHED, digest_of_file, fingerprints_of
from taskgraph.core.system.invocation import without_scratch
from taskgraph.data_classes import dataclass
from taskgraph.errors import CheckpointError, UsageError

log = logging.getLogger(__name__)

_OPTIONS = "code_version", "seed", "epochs", "num_tasks", "random_streams", "threads", "log"


@dataclass(frozen=True, slots=True)
class IdempotentCommand:
    """A command whose job has ``resume="idempotent"``.

    Attributes
    ----------
    config
        The options as far as the source shows them. Only those that locate the checkpoints are reliable.
    origin
        The source, the command line and the input files, as they are before the command runs.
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
            "files": fingerprints_of(named, HASHED_BY_EACH),
        }
        return cls(program, environ, config, origin | describe_command(program, paths.values(), run, environ))

    def finished_run(self) -> FinishedRun | None:
        """Return the run that has done all that this command would do, or None.

        Raises
        ------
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
        is_steps, imports = shows_steps(self.program), self._imports()
        if run is None or not (is_steps or run.has_succeeded(self.program, self.environ)):
            return None
        if (run.of_command or {}).get("imports", imports) != imports:  # only the program knows what it will import
            return None
        tasks, driver = range(run.manifest.num_tasks), {"__main__": self.origin["source"]["__main__"]}
        if run.changes(tasks, self.program, driver, self.environ, is_steps=is_steps):
            return None
        return run if is_steps or self._is_up_to_date(run) else None

    def _nodes(self) -> list[ast.AST]:
        return [node for nodes in source_of(self.program).values() for node in nodes]

    def _is_up_to_date(self, run: FinishedRun) -> bool:
        """Return whether all that the script and its jobs have read and written is as the script has left it."""
        recorded = run.of_command or {}
        if "options" not in recorded:  # an earlier release has recorded no more than this
            return _would_return(run.store)
        latest = ask(run.store, run.store.records.latest_run)
        if latest.program is None or recorded["options"] != self._options() or recorded["latest"] != _digest(latest):
            return False
        note = replace(latest.program, named=recorded["mentioned"])
        if _has_changed(JobFiles(run.store, [note], JobFacts(), os.getcwd())):
            return False
        return all(_would_return(run.store.sibling(job)) for job in latest.jobs)

    def _options(self) -> dict[str, str]:
        """Return the options from the environment that may change what a job computes or writes."""
        return {option: self.environ.get(variable_of(option), "") for option in _OPTIONS}

    def _imports(self) -> dict[str, str]:
        """Return the search path for modules, and where Python would find those that the script imports by name."""
        found = {"PYTHONPATH": without_scratch(self.environ.get("PYTHONPATH", ""))}
        for name in {name.partition(".")[0] for name in imported_modules(self._nodes())}:
            with suppress(ImportError, ValueError):
                found[name] = without_scratch(str(getattr(find_spec(name), "origin", "")))
        return found

    def note_success(self) -> None:
        """Record beside the checkpoints that the whole command has succeeded."""
        try:
            if (run := FinishedRun.find(self.config)) is not None:
                # The script may have read these before it imported taskgraph, or in compiled code.
                texts = {node.value for node in self._nodes() if isinstance(node, ast.Constant)}
                paths = sorted(os.path.abspath(text) for text in texts if isinstance(text, str))
                mentioned = {} if shows_steps(self.program) else fingerprints_of(paths, MOST_HASHED)
                latest = _digest(ask(run.store, run.store.records.latest_run))
                more = {"options": self._options(), "imports": self._imports(), "missing": run.missing_outputs()}
                run.add_origin({**self.origin, **more, "latest": latest, "mentioned": mentioned})
        except (CheckpointError, UsageError) as error:
            log.warning("the job has finished, but 'taskgraph run' cannot record that: %s", error)

    def _has_local_store(self) -> bool:
        with suppress(CheckpointError, UsageError):
            return locate(str(self.config.checkpoint), self.environ).is_local
        return False


def _would_return(store: CheckpointStore) -> bool:
    """Return whether a job has finished, and none of the evidence that it has stored says that it is out of date."""
    found = ask(store, store.survey)
    for newest in in_order(found.complete, frozenset())[:1]:
        return newest.origin in found.finished and not _has_changed(JobFiles.of(store, newest, os.getcwd()))
    return False


def _has_changed(files: JobFiles) -> bool:
    inputs = files.changed_inputs() or files.changed_driver_files() or files.changed_sources()
    inputs = inputs or files.changed_libraries()
    return bool(inputs or files.lost_outputs() or files.during.incomparable or files.during.missing)


def _digest(run: LatestRun) -> int:
    return zlib.crc32(typed_json.dumps(run))
