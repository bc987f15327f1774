"""Find out whether a graph depends on its processes: run it on two ranks, kill one, and compare with a single process.

One launch is enough for a correct program. Further runs are made only to find the cause of a difference:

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
import shutil
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from taskgraph.core.checkpoints.check import DONE, END, KILLED
from taskgraph.core.protocol.paths import listed, outermost
from taskgraph.core.snapshots.samples import Sample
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
    """What the ranks have recorded before the kill and after the recovery, and why they did not finish, if so."""

    before: States
    after: States
    has_killed: bool
    error: str


def compare_placements(check: Check, first: CheckRecord, *, asks_for_rank: bool) -> Placements:
    """Compare a graph on several ranks with the `first` run of its check.

    Raises
    ------
    OutOfTime
        Values differ, and there is no time to find out why.
    """
    found = _Comparison(check, first).run()
    if asks_for_rank and (found.placed or found.failed or found.error):
        paths = listed(outermost(one.path for one in (*found.placed, *found.failed)))
        effect = f"there, it computes other values for {paths}" if paths else "there, it does not finish"
        return Placements(unchecked=f"several ranks and a failure, since the program asks for its rank; {effect}")
    return found


@dataclass(frozen=True, slots=True)
class _Comparison:
    """Compares ranks with `single`, a run of `check`. With `resumes`, they begin at the checkpoint of that run."""

    check: Check
    single: CheckRecord
    resumes: bool = False

    def run(self) -> Placements:
        try:
            launch = self._launch(kills=True)
            if launch.error and not launch.before and (why := self._why_no_ranks()):
                return Placements(unchecked=f"several ranks and a failure, since MPI cannot start a job here:\n{why}")
        except OutOfTime:
            return Placements(unchecked="several ranks and a failure, for lack of time")
        before, after = self._differences(launch.before), self._differences(launch.after)
        opaque = [one.path for one in (*before, *after) if one.is_opaque]
        placed, failed = _comparable(before), _comparable(after)
        if not (placed or failed):
            unchecked = "" if launch.has_killed or launch.error else "a failure, since the job ended before the kill"
            return Placements((), (), launch.error, True, launch.has_killed, opaque, unchecked)
        try:
            if not self.resumes and (found := self._from_checkpoint()) is not None:
                return found
            placed = placed or _comparable(self._differences(self._launch(kills=False).before))
        except OutOfTime:
            names = listed(outermost(one.path for one in placed or failed))
            raise OutOfTime(f"{names} differed on {RANKS} ranks, and the check could not find out why") from None
        return Placements(placed=placed, failed=() if placed else failed, is_compared=True, opaque=opaque)

    def _from_checkpoint(self) -> Placements | None:
        """Compare again from a checkpoint on, if even two single processes differ. Otherwise return None."""
        again = self.check.in_new_directory()
        second = again.record(0, is_paced=False)
        if not (drawn := _comparable(self._differences(second.all_states()))):
            return None
        why = f"since the values of {listed(outermost(one.path for one in drawn))} differ in each run"
        if not second.has_checkpoint:
            return Placements(unchecked=f"several ranks and a failure, {why}")
        found = _Comparison(again, second, resumes=True).run()
        return found._replace(unchecked=found.unchecked or f"several ranks before epoch {again.plan.steps}, {why}")

    def _differences(self, states: States) -> list[Difference]:
        own = self.single.all_states()
        found = differences(self.single._replace(states=own), self.single._replace(states=states), self.check.ignore)
        return sorted(found, key=lambda one: (_epoch_of(one.where), one.task))

    def _launch(self, *, kills: bool) -> _Launch:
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

        status = replace(check, command=[*_LAUNCH, "--", *check.command]).execute(plan, directory / "output", is_done)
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
        """Return the output of a launch that fails even for an empty job, or an empty text if that job runs."""
        check = replace(self.check.in_new_directory(), command=[*_LAUNCH, "--", sys.executable, "-c", _EMPTY_JOB])
        plan, directory = check.plan._replace(run=1, job=1, ranks=(-1, 1)), Path(check.plan.directory)
        check.execute(plan, directory / "output", (directory / DONE).exists)
        if (directory / DONE).exists():
            return ""
        return (directory / "output").read_text(errors="replace")[-1000:].strip() or "the launcher printed nothing"


def _read(files: Iterable[Path], end: str | None) -> tuple[States, States]:
    """Return the states before the kill and after the recovery. `end` is where the single process has ended."""
    before: States = {}
    after: States = {}
    for file in files:
        for line in file.read_text(encoding="utf-8").split("\n")[
            :-1
        ]:  # the end of the launch may have cut the last one
            is_after, task, where, samples = json.loads(line)
            if where := end if where == END else where:
                states = (after if is_after else before).setdefault(task, {})
                states[where] = {path: Sample(*one) for path, one in samples.items()}
    for states in after.values():  # as after a resume, what differs only right after the restore does no harm
        if len(states) > 1:
            del states[min(states, key=_epoch_of)]
    return before, after


def _comparable(found: Sequence[Difference]) -> list[Difference]:
    return [one for one in found if not one.is_opaque]


def _epoch_of(where: str) -> int:
    return int(where.rpartition(" ")[2])
