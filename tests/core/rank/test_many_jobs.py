"""A driver that runs many jobs holds no more after the last one than after the first ones."""

import json
from pathlib import Path

import pytest

PROGRAM = Path(__file__).parents[2] / "programs" / "many_jobs.py"
SLACK = {"MiB": 48, "descriptors": 1, "mappings": 1, "threads": 1}


@pytest.mark.timeout(900)
@pytest.mark.soak_except(0)
@pytest.mark.parametrize(
    ("kind", "jobs"), [("graph", 7), ("graph", 100), ("run", 100), ("pool", 100), ("trainer", 100)]
)
def test_finished_and_failed_jobs_give_back_what_they_took(mpirun, tmp_path, kind, jobs):
    env = {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path)}
    done = mpirun.run(PROGRAM, ranks=2, args=[kind, jobs, "fail"], env=env, cwd=tmp_path, timeout_s=800)
    ranks = [list(map(json.loads, path.read_text().splitlines())) for path in tmp_path.glob("held.*")]
    assert list(map(len, ranks)) == [jobs, jobs], done
    for held in ranks:
        early, late = held[: jobs // 10 + 3], held[-2:]
        for what, slack in SLACK.items():
            assert min(one[what] for one in late) <= max(one[what] for one in early) + slack, (what, held)
