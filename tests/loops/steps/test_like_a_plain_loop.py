"""Without a failure, a loop over `tg.steps` does what a plain one does."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.helpers.scripts import run, stopped_and_resumed, write


@pytest.mark.soak
@pytest.mark.parametrize(("examples", "options"), [(40, {}), (150, {"checkpoint": "saved"})])
def test_odd_iterables_get_the_same_calls_and_give_the_same_items(tmp_path, examples, options):
    done = run(Path(__file__).parents[2] / "programs/odd_iterables.py", examples, ranks=None, cwd=tmp_path, **options)
    assert (done.status, done.stdout) == (0, "equal\n"), done


def test_an_adapter_that_fails_to_describe_a_loader_does_not_end_the_job(tmp_path):
    source = """
        from taskgraph.adapters.loaders import register_batching, register_cursor
        register_batching(lambda source: 1 / 0), register_cursor(lambda source: 1 / 0)
        for key in tg.steps({"a": 1, "b": 2}):
            say(key)
    """
    done = run(write(tmp_path, source), ranks=None, checkpoint="saved")
    assert (done.status, done.stdout) == (0, "a\nb\n"), done


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("items", ["enumerate(Reader())", "Reader()"])
def test_a_reader_that_rewinds_when_a_loop_begins_goes_on_after_a_stop(tmp_path, items):
    source = f"""
        class Reader:
            def __iter__(self):
                self.frames = list(range(8))
                return self
            def __next__(self):
                if not self.frames:
                    raise StopIteration
                return self.frames.pop(0)
        seen = []
        for item in tg.steps({items}):
            seen.append(item), stop_at(3, len(seen)), time.sleep(0.1)
        say(seen == list({items}))
    """
    assert stopped_and_resumed(write(tmp_path, source))[1].stdout == "True\n"


def test_the_progress_bar_takes_none_of_the_random_numbers_of_the_program(tmp_path):
    source = """
        import random, time
        random.seed(1)
        drawn = []
        for step in tg.steps(20):
            time.sleep(0.05)  # so that the bar is drawn during the loop, not only at its end
            drawn.append(random.random())
        import rich.style  # draws a number, unless something else has imported it
        say([*drawn, random.random()])
    """
    plain = run(write(tmp_path / "plain", source.replace("tg.steps(", "range(")), ranks=None)
    done = run(write(tmp_path, source), ranks=1, progress="bar", checkpoint="saved")
    assert "20/20" in done.stderr
    assert (done.status, done.stdout) == (0, plain.stdout), done
