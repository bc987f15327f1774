"""A user on a site with modules. SITE names the directory that ``buildsystem/make-site.sh`` has made.

Nothing of the tests' own environment reaches a job: it has what the modules set, and the manual's batch script. Only
the lab's hosts have fewer cores than they claim, so ranks are told not to spin while they wait.
"""

from __future__ import annotations

import os
import re
import tempfile
from contextlib import suppress
from pathlib import Path

from batch import LIMIT_S, assert_nothing_left, kill, pids
from lab import HEAD, Lab

from tests.helpers.tutorial_study import BATCH_SCRIPT, STUDY, assert_results_are_those_of_numpy

SITE = Path(os.environ.get("SITE", "")).absolute()
RANK = r"^\S*python\S* \S*study.py"
FAILURE = re.compile("^Error:|the program ended with|the job has failed|made no progress", re.MULTILINE)


class User:
    """Somebody who has logged in, and has saved the two files of the tutorial."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self.directory = Path(tempfile.mkdtemp(dir=lab.directory))
        (self.directory / "study.py").write_text(STUDY)
        (self.directory / "study.sh").write_text(BATCH_SCRIPT)

    def shell(self, line: str) -> list[str]:
        return ["bash", "-ec", f"source {SITE}/login.sh; export TASKGRAPH_WAITING=yield; cd {self.directory}; {line}"]

    def types(self, line: str) -> str:
        return self._lab.run(HEAD, *self.shell(line), timeout_s=LIMIT_S)

    def output(self) -> str:
        return "".join(file.read_text(errors="replace") for file in self.directory.glob("*.out"))

    def waits_for(self, pattern: str) -> None:
        def has_appeared() -> bool:
            return re.search(pattern, self.output(), re.MULTILINE) is not None

        with suppress(AssertionError):
            self._lab.wait_for(lambda: has_appeared() or FAILURE.search(self.output()), pattern, 120)
        assert has_appeared(), self.news()

    def news(self) -> str:
        return re.sub(r"(?m)^(spin-up|harvest-\S+) \d+\n", "", self.output())

    def runs_study(self, host: str, recovery: str) -> None:
        """Submit the study, kill the first rank of a host, and let Slurm warn of the time limit in a later job."""
        lab = self._lab
        slow = [self.directory / f"slow {name}" for name in ("spin-up", "harvest-0.5")]
        for file in slow:
            file.touch()
        job = int(self.types("sbatch --parsable study.sh"))

        self.waits_for("^spin-up 110$")
        kill(lab, host, min(pids(lab, host, RANK), key=lambda pid: self._rank(host, pid)))
        self.waits_for(recovery)
        self.waits_for("^spin-up 150$")
        slow[0].unlink()

        self.waits_for("^harvest-0.5 110$")
        minutes = int(lab.admin(HEAD, "squeue", "--noheader", "--format=%M", f"--job={job}").split(":")[0])
        lab.admin(HEAD, "scontrol", "update", f"jobid={job}", f"timelimit={minutes + 2}")
        self.waits_for("requeuing Slurm job")
        lab.admin(HEAD, "scontrol", "update", f"jobid={job}", "timelimit=60")
        assert not (self.directory / "results/summary.txt").exists()
        slow[1].unlink()

        lab.wait_for(lambda: lab.state(job) in ("COMPLETED", "FAILED"), "the job ends", LIMIT_S)
        print(self.news())
        assert lab.state(job) == "COMPLETED"
        assert_results_are_those_of_numpy(self.directory / "results")
        assert self.output().count("spin-up 0\n") == self.output().count("harvest-0.5 0\n") == 1
        assert_nothing_left(lab, lab.names)

    def _rank(self, host: str, pid: int) -> int:
        return int(re.search(r"\bPMIX?_RANK=(\d+)", self._lab.admin(host, "cat", f"/proc/{pid}/environ"))[1])
