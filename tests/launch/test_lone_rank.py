"""A single rank sees the variables of Open MPI, unless they make it fail."""

from __future__ import annotations

import pytest

from taskgraph.launch.lone_rank import is_misled
from tests.helpers.scripts import run

IMPORT = "import taskgraph as tg\n"
MISLED = "import os\nassert 'OMPI_COMM_WORLD_SIZE' not in os.environ\n"
LOOP = """\
total = 0
for step in tg.steps(5):
    total += step
print(total)
"""


def test_a_misled_rank_is_launched_again_without_them(tmp_path):
    (script := tmp_path / "script.py").write_text(IMPORT + MISLED + LOOP)
    done = run(script, ranks=1)
    assert (done.status, done.stdout) == (0, "10\n"), done
    assert "The next launch hides it" in done.stderr


@pytest.mark.soak
def test_a_failure_before_the_import_of_taskgraph_gets_a_remedy_that_works(tmp_path, monkeypatch):
    (script := tmp_path / "script.py").write_text(MISLED + IMPORT + LOOP)
    done = run(script, ranks=1)
    assert done.status == 1 and "TG_LONE_RANK=1 to hide it" in done.stderr, done
    monkeypatch.setenv("TG_LONE_RANK", "1")
    done = run(script, ranks=1, faults="kill rank=0 step=3")
    assert (done.status, done.stdout, "fault injected" in done.stderr) == (0, "10\n", True), done


@pytest.mark.soak
def test_other_programs_keep_them_and_fail_without_that_advice(tmp_path):
    (script := tmp_path / "script.py").write_text(IMPORT + "import os\nos.system('echo $OMPI_COMM_WORLD_SIZE')\n1 / 0")
    done = run(script, ranks=1)
    assert (done.status, done.stdout, "LONE_RANK" in done.stderr) == (1, "1\n", False), done


def test_only_a_single_rank_whose_failing_code_names_the_variable_is_misled():
    with pytest.raises(KeyError) as caught:
        {}["OMPI_COMM_WORLD_SIZE"]
    assert is_misled(caught.value, {"OMPI_COMM_WORLD_SIZE": "1"})
    assert not is_misled(caught.value, {"OMPI_COMM_WORLD_SIZE": "2"})
    assert not is_misled(KeyError(), {"OMPI_COMM_WORLD_SIZE": "1"})
