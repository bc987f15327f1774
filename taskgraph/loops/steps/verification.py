"""Keep the evidence on a resumed job, agree on its verdict, and word its last line.

`core.protocol.verdict` has the rules. Each rank has its own evidence, because it has its own input files and its
own values, and the worst verdict of any rank is that of the job.
"""

from __future__ import annotations

import sys
import types
from collections.abc import Callable, Container, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from taskgraph.config import Config
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.protocol.verdict import Assurance, CheckResult, Facts, ResumeEvidence, ResumeVerdict, Unseen
from taskgraph.core.system.file_use import FILE_USE
from taskgraph.core.system.fingerprints import digest_of_file
from taskgraph.core.system.invocation import inherited_environment
from taskgraph.core.system.origin import own_work
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.errors import TaskgraphError
from taskgraph.launch.check_line import check_line
from taskgraph.loops.resume.facts import of_command, of_files, of_libraries
from taskgraph.loops.resume.provenance import Provenance
from taskgraph.loops.steps.meetings import Meetings


class Verification:
    """The evidence of this rank. All ranks make the same calls.

    Parameters
    ----------
    function
        The function that contains the first loop.
    written_by_job
        Returns those of some files that the job has written itself.

    Attributes
    ----------
    config
        The options of the job, once it has started.
    encoded
        The evidence for the next snapshot.
    """

    config: Config

    def __init__(
        self, meetings: Meetings, function: types.FunctionType, written_by_job: Callable[[list[str]], Container[str]]
    ) -> None:
        self._meetings, self._function, self._written_by_job = meetings, function, written_by_job
        self._origin: Mapping[str, Any] = {}
        self._evidence = ResumeEvidence()
        self._verdict: ResumeVerdict | None = None
        self.encoded = ""

    def start(self, config: Config, origin: Mapping[str, Any]) -> None:
        """Note the options of the job, and its `Provenance.describe`, which only a job with checkpoints has."""
        self.config, self._origin = config, origin

    def facts(self) -> Facts:
        """Return the facts of this launch. Files that the job writes itself are no inputs."""
        origin = self._origin or Provenance(self._function, (), self.config).describe(())
        environ, files = inherited_environment(), origin["files"]
        written, overwritten = self._written_by_job(list(files)) if files else (), set(FILE_USE.overwritten())
        with own_work():  # a fingerprint has the times of its file, and so would not be the same fact for a copy
            inputs = {path: digest_of_file(path) for path in files if not (path in written or path in overwritten)}
        return {
            **of_command(sys.orig_argv, self.config.num_tasks, environ),
            **of_files(dict(origin["source"].values()) | inputs, environ),
            **of_libraries(origin["versions"]),
        }

    @property
    def excused(self) -> tuple[str, ...]:
        """The paths and patterns that may differ in a repeated step."""
        return self._evidence.excused

    def resumed(self, saved: str, unseen: Unseen, *, is_converted: bool, has_worked: bool) -> None:
        """Take over the evidence of a snapshot. If that `has_worked`, it contains the results of steps."""
        _, check = self._meetings.highest(*self._stored_check(self.config))
        evidence = ResumeEvidence.of_resume(saved, self.facts(), CheckResult.decode(check)).restored(unseen)
        self._update(evidence.converted() if is_converted else evidence)
        if not has_worked:  # nothing can have been lost, so later resumes need not know of this one
            self.encoded = saved

    def agreed(self, agreement: str) -> None:
        """Note that a repeated step has agreed with its first run."""
        self._update(self._evidence.agreed(agreement))

    def doubted(self, step: str, paths: Iterable[str]) -> None:
        """Note the values of this rank that have differed in a repeated step."""
        self._update(self._evidence.doubted(step, paths))

    def lacks(self, why: str) -> None:
        """Note why a repeated step is no evidence."""
        self._update(replace(self._evidence, lack=why))

    def last_line(self, survival: str) -> str:
        """Return the verdict for the user, if the job has resumed, and then what its failures have cost."""
        if self._verdict is None:
            return survival
        line = f"{self._verdict}. {survival}" if survival else str(self._verdict)
        if self._verdict.assurance not in (Assurance.NOT_VERIFIED, Assurance.IN_DOUBT):
            return line
        if self._verdict == self._evidence.unseen.verdict(self.excused):  # a check would only say the same
            return f"{line}. Compare the result with that of an uninterrupted run"
        if self._verdict.assurance is Assurance.NOT_VERIFIED and self._evidence.has_passed_check:
            return f"{line}. The program has passed a check, but that covers only its first steps"
        return f"{line}. To check the program, run: {check_line(self.config)}"

    def _update(self, evidence: ResumeEvidence) -> None:
        self._evidence, self.encoded = evidence, evidence.encode()
        assurance, reason = self._meetings.highest(*evidence.verdict)
        self._verdict = ResumeVerdict(Assurance(assurance), reason)

    def _stored_check(self, config: Config) -> tuple[bool, str]:
        """Return whether this rank has found the result of a check, and that result.

        ``taskgraph run --check`` passes it on to the ranks of its machine, since the job may have no checkpoints.
        """
        attempt = SupervisedAttempt.of(config.supervised)
        with own_work(), suppress(TaskgraphError, OSError, UnicodeError):  # without it the job is merely not verified
            text = "" if attempt is None else attempt.check_result
            if not text and self._meetings.rank == 0 and config.checkpoint is not None:
                text = CheckpointStore(config.checkpoint, config.name, trusting=False).records.check_result()
            return bool(text), text
        return False, ""
