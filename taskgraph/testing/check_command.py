"""Check a program: choose how to launch it, preserve the user's files, and turn the findings into a verdict."""

from __future__ import annotations

import importlib.metadata
import math
import os
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from taskgraph.config import CheckPlan, variable_of
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.protocol.paths import listed, outermost
from taskgraph.core.protocol.verdict import Assurance, CheckResult, Facts, ResumeVerdict
from taskgraph.core.record.words import counted
from taskgraph.core.system.driver_source import arguments_of, shows_steps, source_of
from taskgraph.core.system.fingerprints import digest_of_file
from taskgraph.errors import TaskgraphError
from taskgraph.loops.resume import facts
from taskgraph.notices import say
from taskgraph.state.outputs.scope import HOME, remove_if_empty
from taskgraph.testing.as_found import files_as_found
from taskgraph.testing.check import Check, CheckRecord, Findings, NoState
from taskgraph.testing.placements import compare_placements

_INSTALLED = "the installed version of "


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandCheck:
    """A check of one program.

    Attributes
    ----------
    program
        The command of each rank.
    ranks
        The number of ranks for `taskgraph.steps`. Other programs are checked in one process, and this is their number
        of tasks unless they set one. None means one rank, and the program's own number of tasks.
    options
        Further options of ``taskgraph run`` for the ranks.
    has_hosts
        Whether ranks run on other machines. These must then share the working directory with this one.
    steps, ignore, job, timeout_s, budget_s
        The options of ``taskgraph check``.
    compares_placements
        Whether a graph also runs on several ranks.
    """

    program: Sequence[str]
    ranks: int | None = None
    options: Sequence[str] = ()
    has_hosts: bool = False
    steps: int = 10
    ignore: Sequence[str] = ()
    job: int = 1
    timeout_s: float = math.inf
    budget_s: float = math.inf
    compares_placements: bool = False
    _began: float = field(default_factory=time.monotonic)

    def run(self) -> Findings:
        """Run the check. Raises the same errors as `Check.run`."""
        needs_ranks = (self.ranks or 1) > 1 or bool(self.options)
        is_launched = "--torch" in self.options or (needs_ranks and shows_steps(self.program))
        with self._prepared(self.steps, is_launched=is_launched) as check:
            found = self._with_placements(check) if self.compares_placements and not is_launched else check.run()
        if found.first.uses_steps and needs_ranks and not is_launched:  # the loop is in a package that we do not read
            with self._prepared(self.steps, is_launched=True) as check:
                found = check.run()
        return found

    def _with_placements(self, check: Check) -> Findings:
        try:
            found = check.run()
        except NoState as short:
            if not short.record.early:
                raise
            found = Findings(short.record, steps=self.steps, job_ends=True)
        if not found.first.early or found.has_failed or found.unrepeatable:
            return found
        placements = compare_placements(check.in_new_directory(found.steps), found.first, source_of(self.program))
        return replace(found, placements=placements)

    def own_options(self) -> Mapping[str, str]:
        """Run the program up to its first step, and return the options by which its job finds its checkpoints."""
        with self._prepared(0, is_launched=shows_steps(self.program)) as check:
            return check.record(0).own_options

    @contextmanager
    def _prepared(self, steps: int, *, is_launched: bool) -> Iterator[Check]:
        ranks, is_shared = (self.ranks or 1) if is_launched else 1, self.has_hosts and is_launched
        launch = [sys.executable, "-m", "taskgraph", "run", "-n", str(ranks), "--no-ulfm", "--relaunches=0"]
        environ = {"PYTHONHASHSEED": "0", **os.environ}
        environ |= {} if self.ranks is None else {variable_of("num_tasks"): str(self.ranks)}
        with _directory(is_shared=is_shared) as directory:
            if not is_shared:  # the program exits without MPI_Finalize, so Open MPI would leave files in /dev/shm
                environ.setdefault("OMPI_MCA_btl_sm_backing_directory", directory)
            with ExitStack() as files:
                recorded: dict[str, str] = {}

                def reset_files() -> None:
                    files.close()
                    recorded.update(
                        files.enter_context(files_as_found(environ, Path(directory) if is_shared else None))
                    )

                yield Check(
                    command=[*launch, *self.options, "--", *self.program] if is_launched else self.program,
                    plan=CheckPlan(0, steps, self.job, directory),
                    timeout_s=self.timeout_s,
                    deadline=self._began + self.budget_s,
                    ignore=self.ignore,
                    ranks=ranks,
                    environ=recorded,
                    reset_files=reset_files,
                )

    # ---- the verdict ----

    def result_of(self, found: Findings) -> CheckResult:
        """Return the result that is stored for some findings."""
        first = found.first
        # If both know a fact, the ranks take precedence, since they saw each file as it was when the check began.
        known = {**self.facts(first.facts), **_installed(_distributions_of(first.modules)), **first.facts}
        return CheckResult(_verdict_of(found), known, tuple(self.ignore), first.timers())

    def facts(self, earlier: Facts) -> Facts:
        """Return the facts that are known without running the program, and the current values of `earlier` ones."""
        words = (word.rpartition("=")[2] for word in arguments_of(self.program))
        named = [os.path.abspath(word) for word in words if word.endswith(".py")]
        source = [*map(os.path.abspath, source_of(self.program)), *named]
        digests = {path: digest_of_file(path) for path in (*source, *facts.files_among(earlier, os.environ))}
        return {
            **facts.of_launch(self.program, self.ranks or 1, os.environ),
            **facts.of_files(digests, os.environ),
            **_installed(name.removeprefix(_INSTALLED) for name in earlier if name.startswith(_INSTALLED)),
        }


def remember(result: CheckResult, own_options: Mapping[str, str]) -> None:
    """Store a result beside the checkpoints of its job, if the job has any."""
    if "checkpoint" in own_options:
        try:
            CheckpointStore(own_options["checkpoint"], own_options["name"]).records.put_check_result(result.encode())
        except TaskgraphError as error:
            say(f"the result of the check could not be stored: {error}")


def _verdict_of(found: Findings) -> ResumeVerdict:
    first = found.first
    if first.gaps:
        return ResumeVerdict(Assurance.NOT_PROTECTED, first.gaps[0])
    if found.lost or found.results:
        names = listed(outermost(difference.path for difference in found.lost)) or "the output"
        return ResumeVerdict(Assurance.NOT_PROTECTED, f"the check found that a resume changes {names}")
    if found.unrepeatable:
        names = listed(outermost(difference.path for difference in found.unrepeatable))
        return ResumeVerdict(Assurance.NOT_VERIFIED, f"the check found that {names} can differ even without a resume")
    if found.reservation is not None:
        return found.reservation
    if not first.has_evidence():
        return ResumeVerdict(Assurance.NOT_VERIFIED, "the checked steps changed nothing but counters")
    return ResumeVerdict(Assurance.VERIFIED, f"the program has passed a check of {_extent(first)} after a resume")


def _extent(record: CheckRecord) -> str:
    return counted(max(map(len, record.states.values())) - 1, record.unit)


def _distributions_of(modules: Iterable[str]) -> set[str]:
    providers = importlib.metadata.packages_distributions()
    return {name for module in modules for name in providers.get(module, ())}


def _installed(distributions: Iterable[str]) -> Facts:
    """Return the installed versions of some packages, without importing them."""
    found = {}
    for name in sorted(distributions):
        found[_INSTALLED + name] = ""
        with suppress(importlib.metadata.PackageNotFoundError):
            found[_INSTALLED + name] = importlib.metadata.version(name)
    return found


@contextmanager
def _directory(*, is_shared: bool) -> Iterator[str]:
    """Yield a directory for the checkpoint and the records, which all ranks can reach."""
    home = Path.cwd() / HOME if is_shared else None
    if home is not None:
        home.mkdir(0o700, exist_ok=True)
    try:
        with tempfile.TemporaryDirectory(prefix="taskgraph-check-", dir=home, ignore_cleanup_errors=True) as directory:
            yield directory
    finally:
        if home is not None:
            remove_if_empty(home)
