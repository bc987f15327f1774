"""The README's graph and its batch script, without any option."""

import re
import sys
import tempfile
from pathlib import Path

import pytest
from batch import LIMIT_S, assert_nothing_left
from lab import HEAD, ROOT

from tests.helpers.pages import blocks

README = blocks(ROOT / "README.md")
DESCEND = "    def descend(self, ins, outs):\n"
WATCHED = """\
        if self.ctx.task_id == 0:
            print("epoch", self.ctx.epoch, flush=True)
            time.sleep(0.2 * os.path.exists("../slow"))
"""
GRAPH = "import os, time\n" + next(one.code for one in README if one.language == "python")
BATCH_SCRIPT = next(one.code for one in README if "#SBATCH" in one.code)
WEIGHTS = "[0.986635 1.964232 2.945103 3.932194]"


@pytest.mark.timeout(900)
@pytest.mark.parametrize("jobs", [1, 3], ids=["one job", "an array"])
def test_it_survives_a_lost_host_and_two_time_limits_and_leaves_nothing(lab, jobs):
    home = Path(tempfile.mkdtemp(dir=lab.directory))
    (work := home / "work").mkdir()
    work.chmod(0o777)
    (home / "slow").touch()
    (work / "study.py").write_text(GRAPH.replace(DESCEND, DESCEND + WATCHED))
    (work / "study.sh").write_text(BATCH_SCRIPT)
    exported = f"ALL,PATH={Path(sys.executable).parent}:/usr/bin:/bin,PYTHONPATH={ROOT},TASKGRAPH_WAITING=yield"
    options = [f"--chdir={work}", f"--export={exported}", "--ntasks-per-node=1", f"--output={home}/%a.out"]
    job = lab.submit(work / "study.sh", *options, *["--array=1-3"] * (jobs > 1))

    def outputs():
        return [file.read_text(errors="replace") for file in home.glob("*.out")]

    def all_say(pattern):
        try:
            lab.wait_for(
                lambda: sum(bool(re.search(pattern, one, re.DOTALL)) for one in outputs()) == jobs, "", LIMIT_S
            )
        except AssertionError:
            raise AssertionError(f"{pattern}\n" + re.sub(r"(?m)^epoch \d+\n", "", "\n".join(outputs()))) from None

    def limit(minutes):
        lab.admin(HEAD, "scontrol", "update", f"jobid={job}", f"timelimit={minutes}")

    all_say("epoch 20\n")
    lab.power_off("n3")
    all_say(r"host n3.*\nepoch \d+\n")
    for stops in (1, 2):
        minutes = lab.admin(HEAD, "squeue", "--noheader", "--format=%M").split()
        limit(
            max(int(one.split(":")[0]) for one in minutes) + 2
        )  # the script asks for its warning two minutes before the end
        all_say(f"(requeuing Slurm job.*){{{stops}}}")
        limit(60)
        if stops == 1:
            lab.reboot("n3")
        all_say(rf"(from checkpoint.*){{{stops}}}\nepoch \d+\n")
    (home / "slow").unlink()

    all_say(re.escape(WEIGHTS))
    lab.wait_for(lambda: not lab.admin(HEAD, "squeue", "--noheader").strip(), "the jobs have ended", LIMIT_S)
    assert set(re.findall(r"JobState=(\w+)", lab.admin(HEAD, "scontrol", "show", "job", job))) == {"COMPLETED"}
    assert [one.count("epoch 0\n") for one in outputs()] == [1] * jobs
    assert sorted(path.name for path in work.iterdir()) == ["study.py", "study.sh"]
    assert_nothing_left(lab, lab.names)
