"""What it costs to begin and end the loops within a step counts against the time for snapshots."""

import re
import textwrap

import pytest

from taskgraph.loops.steps.loop_stride import PLAIN_S, Stride
from taskgraph.loops.variables.by_name import _may_be_read
from tests.helpers.scripts import run, write


def after(*costs_s):
    stride = Stride(0.0)
    for cost_s in costs_s:
        stride.inner_s = cost_s
        stride.pays_for_inner(0.0)
    return stride


def test_inner_loops_are_saved_in_a_step_a_hundred_times_as_long_as_they_cost():
    assert after().pays_for_inner(0.3)
    assert after(0.05, 0.05, 0.05).pays_for_inner(5.1)
    assert not after(0.05, 0.05, 0.05).pays_for_inner(4.9)


def test_they_are_saved_at_any_cost_where_a_stop_or_the_limit_of_lost_work_cannot_wait():
    assert after(9, 9, 9).pays_for_inner(PLAIN_S)
    assert after(9, 9, 9).pays_for_inner(1.0, period_s=4.0)


@pytest.mark.soak
def test_short_epochs_with_a_costly_state_are_not_searched_each_time_and_survive_a_kill(tmp_path):
    source = """
        pacing.WORK_PER_COST = 100
        class Costly:
            total = 0
        def save(obj):
            os.write(1, b"saved\\n" * (comm.rank == 0))
            time.sleep(0.02)
            return obj.total
        tg.register(Costly, save=save, restore=lambda obj, total: setattr(obj, "total", total))
        costly = Costly()
        for epoch in tg.steps(8):
            say("epoch", epoch)
            for batch in tg.steps(3):
                costly.total += comm.allreduce(epoch + batch)
                time.sleep(0.1)
                if (epoch, batch) == (7, 1) and "KILL" in os.environ:
                    die_once()
        say("total", costly.total)
    """
    done = run(write(tmp_path, source), env={"KILL": ""})
    assert done.status == 0 and "total 216" in done.stdout and "goes on at" in done.stderr, done
    assert re.search(r"epoch \d\n(saved\n){0,2}epoch \d\n", done.stdout), done  # a boundary, and the note of a step


def test_a_dictionary_of_a_library_with_plain_data_counts_although_only_a_text_names_it():
    class Sorted(dict):
        values = textwrap.dedent  # any function of a library

    assert _may_be_read(Sorted(a=1.0))
    assert not _may_be_read(Sorted())


@pytest.mark.soak
def test_the_registry_of_a_library_is_not_read_because_an_import_names_it(tmp_path):
    (packages := tmp_path / "site-packages").mkdir()
    (packages / "models.py").write_text(
        "class Lazy(dict):\n    def values(self):\n        raise SystemExit('all is imported')\nREGISTRY = Lazy(a=len)"
    )
    source = """
        sys.path.append("site-packages")
        def main():
            from models import REGISTRY
            for step in tg.steps(2):
                say("step", step)
        main()
    """
    done = run(write(tmp_path, source), ranks=1)
    assert done.status == 0 and "step 1" in done.stdout, done


@pytest.mark.soak
@pytest.mark.parametrize(
    ("epochs", "runs", "mebibytes", "is_told"),
    [("range", 11, 0, True), ("range", 3, 130, True), ("range", 3, 1, False), ("tg.steps", 11, 0, False)],
)
def test_a_job_says_so_if_ended_loops_would_fill_the_memory(tmp_path, epochs, runs, mebibytes, is_told):
    source = f"""
        weights = np.ones({mebibytes} << 17)
        for epoch in {epochs}({runs}):
            for batch in tg.steps(1):
                weights[:1] += 1
    """
    done = run(write(tmp_path, source), ranks=None)
    assert done.status == 0, done
    assert ("use tg.steps for that one too" in done.stderr) == is_told, done
