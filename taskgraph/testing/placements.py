"""Find out whether a graph depends on its processes: run it on two ranks, kill one, and compare with a single process.

One launch is enough for a correct program, or two if its tasks exit with results. Further runs are made only to find
the cause of a difference:

================================================  ================================================================
the ranks differ from the single process          so
================================================  ================================================================
and so does a second single process               it begins differently in each run: compare from its checkpoint on
before the kill, or in a launch without one too   the placement changes the value
otherwise                                         a failure changes it
================================================  ================================================================
"""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from collections import ChainMap
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple, cast

from taskgraph.core.checkpoints.check import DONE, END, KILLED
from taskgraph.core.protocol.paths import is_within, listed, outermost
from taskgraph.core.snapshots.samples import RESULT, Sample
from taskgraph.state.cpython import rank_tracer
from taskgraph.testing.check import Check, CheckRecord, Difference, OutOfTime, Placements, differences, printed_by

RANKS = 2
_LAUNCH = sys.executable, "-m", "taskgraph", "run", "-n", str(RANKS), "--relaunches=1", "--host", f"localhost:{RANKS}"
_EMPTY_JOB = """
import taskgraph as tg

class Resting(tg.Task):
    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: None)

job = tg.Job("idle", 2, epochs=2)
job.set_task_builder(lambda task_id: Resting())
raise SystemExit(job.start())
"""

States = dict[int, dict[str, Mapping[str, Sample]]]


class _Launch(NamedTuple):
    """What the ranks recorded before the kill and after the recovery. `error` says why they did not finish."""

    before: States
    after: States
    has_killed: bool
    error: str


def compare_placements(check: Check, first: CheckRecord, sources: Iterable[str]) -> Placements:
    """Compare a graph on several ranks with the `first` run of its check. `sources` are the files of the program.

    Raises
    ------
    OutOfTime
        Values differ, and there is no time to find out why.
    """
    found = _Comparison(check, first).run()
    if (found.placed or found.failed or found.error) and _asks_for_rank(check, first, sources):
        paths = listed(outermost(one.path for one in (*found.placed, *found.failed)))
        effect = f"there, it computes other values for {paths}" if paths else "there, it does not finish"
        return Placements(unchecked=f"several ranks and a failure, since the program asks for its rank; {effect}")
    return found


def _asks_for_rank(check: Check, first: CheckRecord, sources: Iterable[str]) -> bool:
    """Launch the program once more to see whether it reads its rank. Tracing would slow down the other launches."""
    paths = [os.path.realpath(one) for one in sources if re.search(b"(?i)rank|procid|localid", Path(one).read_bytes())]
    if not paths:
        return False
    directory = Path(check.in_new_directory().plan.directory)
    shutil.copy(rank_tracer.__file__, directory / "sitecustomize.py")
    (directory / rank_tracer.SOURCES).write_text(json.dumps(paths), encoding="utf-8")
    path = os.pathsep.join(filter(None, [str(directory), check.environ.get("PYTHONPATH")]))
    traced = replace(check, environ=ChainMap({"PYTHONPATH": path}, cast("dict[str, str]", check.environ)))
    _Comparison(traced, first).launch(kills=False, until=(directory / rank_tracer.ASKED).exists)
    return (directory / rank_tracer.ASKED).exists()


@dataclass(frozen=True, slots=True)
class _Comparison:
    """Compares several ranks with `single`, a run of `check`. With `resumes`, they start from its checkpoint."""

    check: Check
    single: CheckRecord
    resumes: bool = False

    def run(self) -> Placements:
        try:
            launch = self.launch(kills=True)
            if launch.error and not launch.before and (why := self._why_no_ranks()):
                return Placements(unchecked=f"several ranks and a failure, since MPI cannot start a job here:\n{why}")
            # After the kill, all tasks exit in one process, so comparing their results needs a launch without a kill.
            calm = self.launch(kills=False) if self.single.results and not launch.error else None
        except OutOfTime:
            return Placements(unchecked="several ranks and a failure, for lack of time")
        found = self._differences((calm or launch).before), self._differences(launch.after)
        error = (calm or launch).error
        try:
            # Two runs that begin differently cannot show whether `exit` returns a time.
            varying = [one.path for some in found for one in some if self.resumes and _is_result(one)]
            if not self.resumes and any(map(_comparable, found)):
                again = self.check.in_new_directory()
                second = again.record(0, is_paced=False)
                drawn = _comparable(self._differences(second.all_states()))
                if not all(map(_is_result, drawn)):
                    return _from_checkpoint(again, second, drawn)
                varying = [one.path for one in drawn]
            placed, failed = (_comparable(some, varying) for some in found)
            if failed and not placed and calm is None:
                placed = _comparable(self._differences(self.launch(kills=False).before), varying)
        except OutOfTime:
            names = listed(outermost(one.path for some in found for one in _comparable(some)))
            raise OutOfTime(f"{names} differed on {RANKS} ranks, and the check could not find out why") from None
        opaque = [*varying, *(one.path for some in found for one in some if one.is_opaque)]
        if placed or failed:
            return Placements(placed=placed, failed=() if placed else failed, is_compared=True, opaque=opaque)
        unchecked = "" if launch.has_killed or error else "a failure, since the job ended before the kill"
        return Placements((), (), error, True, launch.has_killed, opaque, unchecked)

    def _differences(self, states: States) -> list[Difference]:
        own = self.single.all_states()
        found = differences(self.single._replace(states=own), self.single._replace(states=states), self.check.ignore)
        return sorted(found, key=lambda one: (_epoch_of(one.where), one.task))

    def launch(self, *, kills: bool, until: Callable[[], bool] = bool) -> _Launch:
        check, last = self.check.in_new_directory(), max(map(_epoch_of, self.single.all_states()[0]))
        if self.resumes:
            shutil.copytree(self.check.plan.store, check.plan.store)
        else:
            check.reset_files()
        first = check.plan.steps if self.resumes else 0
        plan = check.plan._replace(run=1, ranks=((first + last) // 2 if kills else -1, last))
        directory = Path(plan.directory)

        def is_done() -> bool:
            with suppress(FileNotFoundError):
                return len(set((directory / DONE).read_text().split("\n")[:-1])) == len(self.single.all_states())
            return False

        launched = replace(check, command=[*_LAUNCH, "--", *check.command])
        status = launched.execute(plan, directory / "output", lambda: is_done() or until())
        before, after = _read(directory.glob("*.jsonl"), f"epoch {last}" if self.single.is_complete else None)
        newest = max((_epoch_of(where) for one in (before, after) for where in one.get(0, ())), default=-1)
        error = ""
        if not is_done() or newest < last:
            how = f"fails with status {status}" if status else f"does not run job {plan.job} to epoch {last}"
            how = f"does not finish its epochs within {check.timeout_s:g} s" if status is None else how
            when = "after the loss of a rank" if (directory / KILLED).exists() else f"on {RANKS} ranks"
            error = f"the program {how} {when}, although it runs in one process{printed_by([directory / 'output'])}"
        return _Launch(before, after, (directory / KILLED).exists(), error)

    def _why_no_ranks(self) -> str:
        """Launch an empty job. Return the launcher's output if even that fails, or else an empty string."""
        check = replace(self.check.in_new_directory(), command=[*_LAUNCH, "--", sys.executable, "-c", _EMPTY_JOB])
        plan, directory = check.plan._replace(run=1, job=1, ranks=(-1, 1)), Path(check.plan.directory)
        check.execute(plan, directory / "output", (directory / DONE).exists)
        if (directory / DONE).exists():
            return ""
        return (directory / "output").read_text(errors="replace")[-1000:].strip() or "the launcher printed nothing"


def _from_checkpoint(check: Check, single: CheckRecord, drawn: Sequence[Difference]) -> Placements:
    """Compare only from a run's checkpoint on, because even two single processes differ in the `drawn` values."""
    why = f"since the values of {listed(outermost(one.path for one in drawn))} differ in each run"
    if not single.has_checkpoint:
        return Placements(unchecked=f"several ranks and a failure, {why}")
    found = _Comparison(check, single, resumes=True).run()
    return found._replace(unchecked=found.unchecked or f"several ranks before epoch {check.plan.steps}, {why}")


def _read(files: Iterable[Path], end: str | None) -> tuple[States, States]:
    """Return the states before the kill and after the recovery. `end` is where the single process has ended."""
    before: States = {}
    after: States = {}
    for file in files:
        # The last line may have been cut off by the end of the launch.
        *lines, _ = file.read_text(encoding="utf-8").split("\n")
        for line in lines:
            is_after, task, where, samples = json.loads(line)
            if where := end if where == END else where:
                states = (after if is_after else before).setdefault(task, {})
                states[where] = {**states.get(where, {}), **{path: Sample(*one) for path, one in samples.items()}}
    for states in after.values():  # as after a resume, a difference only right after the restore does no harm
        if len(states) > 1:
            del states[min(states, key=_epoch_of)]
    return before, after


def _comparable(found: Sequence[Difference], varying: Sequence[str] = ()) -> list[Difference]:
    return [one for one in found if not (one.is_opaque or one.path in varying)]


def _is_result(difference: Difference) -> bool:
    return is_within(difference.path, RESULT)


def _epoch_of(where: str) -> int:
    return int(where.rpartition(" ")[2])
