"""The files of a loop are right although locks hold only within a host, and hard links fail or turn out symbolic."""

import pytest

from tests.helpers.scripts import LIMIT_S, run, start, write

ROWS = """
    tg.resuming()
    for step in tg.steps(4):
        with open("rows.txt", "a") as file:
            print(step, file=file)
        if step == 2 and once("wait"):
            say("waiting")
            while not os.path.exists("once.go"):
                time.sleep(0.05)
"""
LOG = """
    with open("big.log", "w") as log:
        print("header", file=log)
    for step in tg.steps(6):
        with open("big.log", "a") as log:
            print(str(step) * (5 << 20), file=log)
        if step == 4:
            die_once(rank=0)
"""


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("locks", ["local", "missing"])
def test_a_second_submission_on_another_host_leaves_the_output_of_the_first_alone(mount, locks):
    here, there = mount(hosts=2, locks=locks).hosts
    options = {"ranks": None, "checkpoint": "saved", "checkpoint_every": 1}
    with start(write(here / "work", ROWS), **options) as first:
        first.wait_for_line("^waiting", LIMIT_S)
        while not list(here.glob("work/saved/*/*/manifest")):
            first.wait(0.1)
        second = run(there / "work" / "script.py", **options)
        (here / "work" / "once.go").touch()
        assert first.finish(LIMIT_S).status == 0
    assert second.status and "is running" in second.stderr, second
    assert (here / "work" / "rows.txt").read_text().split() == ["0", "1", "2", "3"]


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("links", ["symbolic", "refused"])
def test_a_long_log_survives_the_setup_code_that_empties_it_again(mount, links):
    (place,) = mount(links=links).hosts
    done = run(write(place / "work", LOG), ranks=1, checkpoint="saved", checkpoint_every=1)
    assert done.status == 0 and "launching it again" in done.stderr, done
    rows = (place / "work" / "big.log").read_text().split()
    assert [(row[0], len(row)) for row in rows] == [("h", 6), *((str(step), 5 << 20) for step in range(6))]
