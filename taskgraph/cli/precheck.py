"""``taskgraph run --check``: verify a program before its job starts, unless that has been done or is not safe."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from types import FrameType

from taskgraph.config import Config
from taskgraph.core.checkpoints.loading import tasks_of_checkpoint
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.protocol.ending import STOPPED_EARLY
from taskgraph.core.protocol.relaunch import STOPPING
from taskgraph.core.protocol.stopping import WARNINGS
from taskgraph.core.protocol.verdict import Assurance, CheckResult, ResumeVerdict, changes
from taskgraph.core.record.words import duration
from taskgraph.core.system.driver_source import driver_of
from taskgraph.core.system.listing import matching
from taskgraph.errors import TaskgraphError
from taskgraph.launch.supervisor.running import ignores_hangups
from taskgraph.loops.outputs.places import has_checkpoints
from taskgraph.notices import say
from taskgraph.state.outputs.scope import HOME
from taskgraph.testing.check import OutOfTime, ResumeFailed
from taskgraph.testing.check_command import CommandCheck, remember
from taskgraph.testing.check_report import report

_UNFINISHED = "not verified so far: the check was skipped, because it would overwrite the files of an unfinished run"


class CheckInterrupted(BaseException):
    """A signal has ended the check. `status` is that for ``taskgraph run``."""

    def __init__(self, number: int) -> None:
        self.status = STOPPED_EARLY if number in WARNINGS else 128 + number


def precheck(check: CommandCheck, config: Config | None) -> CheckResult | None:
    """Print the verdict on a program, and return it for the ranks. None: there is nothing to tell them.

    Parameters
    ----------
    config
        The options that find the job's checkpoints. None: the program computes them.

    Raises
    ------
    TaskgraphError
        The program is not protected, and its job would start afresh.
    CheckInterrupted
        A signal has come. The files are as they were before.
    """
    try:
        with _interruptible():
            result, is_unfinished = _result(check, config)
    except ResumeFailed as error:
        result, is_unfinished = CheckResult(ResumeVerdict(Assurance.NOT_PROTECTED, str(error)), {}), False
    except (TaskgraphError, OSError) as error:  # if the program itself is at fault, its job will say so
        say(f"not verified: the check failed: {error}")
        return None
    if result is None:
        say(_UNFINISHED)
        return None
    say(str(result.verdict))
    if result.verdict.assurance is Assurance.NOT_PROTECTED and not is_unfinished:
        raise TaskgraphError(
            "the job was not started, because it could not be resumed correctly. Fix the program, exclude values that "
            "do not affect the result with --check-ignore, or omit --check to run it anyway"
        )
    return result


def _result(check: CommandCheck, config: Config | None) -> tuple[CheckResult | None, bool]:
    """Return a stored or a new result, and whether the job has an unfinished run."""
    if config is None:
        if _has_unfinished_journal(check):
            return None, True
        config = Config.from_env({}, num_tasks=1, **check.own_options())
    stored, is_unfinished = None, False
    if config.checkpoint is not None:
        stored = CheckResult.decode(
            CheckpointStore(config.checkpoint, config.name, trusting=False).records.check_result()
        )
        continues_finished = config.resume in ("require", "idempotent")
        is_unfinished = (
            tasks_of_checkpoint(replace(config, resume="auto"), also_finished=continues_finished) is not None
        )
    if stored is not None:
        now = check.facts(stored.facts)
        if stored.answers(now, check.ignore, check.budget_s) or (is_unfinished and not changes(stored.facts, now)):
            verdict = stored.verdict._replace(reason=f"{stored.verdict.reason} (remembered from an earlier run)")
            return replace(stored, verdict=verdict), is_unfinished
        if changed := changes(stored.facts, now):
            say(f"{changed} since the program was checked")
    if is_unfinished:
        return None, True
    result = _checked(check)
    remember(result, _options_of(config))
    return result, False


def _checked(check: CommandCheck) -> CheckResult:
    say(f"checking that the program can be resumed, for at most {duration(check.budget_s)}")
    try:
        found = check.run()
    except OutOfTime as error:
        why = f"{error} within its budget of {duration(check.budget_s)} (--check-budget)"
        return CheckResult(
            ResumeVerdict(Assurance.NOT_VERIFIED, why), check.facts({}), tuple(check.ignore), (), check.budget_s
        )
    if found.lost or found.results or found.unrepeatable:
        say("\n".join(report(found, "--check-ignore")))
    return check.result_of(found)


def _options_of(config: Config) -> Mapping[str, str]:
    return {} if config.checkpoint is None else {"checkpoint": config.checkpoint, "name": config.name}


def _has_unfinished_journal(check: CommandCheck) -> bool:
    """Return whether any job of this script has left files here that a resume would continue."""
    driver = driver_of(check.program)
    script = "*" if driver is None or "-m" in check.program[:2] else os.path.basename(driver)[:100]
    with suppress(OSError):
        journals = (path for path in matching(Path(HOME), f"of-{script}/*") if not path.name.startswith("start-"))
        return any(has_checkpoints(path.name) and not (path / "finished").exists() for path in journals)
    return False


@contextmanager
def _interruptible() -> Iterator[None]:
    """Raise `CheckInterrupted` at the first signal. Later ones must not disturb the undoing of the check's files."""
    received: list[int] = []

    def interrupt(number: int, frame: FrameType | None) -> None:
        received.append(number)
        if len(received) == 1:
            raise CheckInterrupted(number)

    with ExitStack() as undo:
        for number in STOPPING:
            if number != signal.SIGHUP or not ignores_hangups():
                undo.callback(signal.signal, number, signal.signal(number, interrupt))
        yield
