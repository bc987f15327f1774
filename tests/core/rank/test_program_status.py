"""A script exits with 0 only if it has its result, also if it drops the status of its job."""

import pytest

from tests.helpers.pooled import alone

SCRIPT = """
import os, signal, threading, time
import h5py
import taskgraph as tg

class Part(tg.Task):
    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: None)
        if epoch == 2 and not os.path.exists("once"):
            open("once", "w").close()
            {fate}

    def exit(self):
        return threading.Lock() if os.path.exists("lock") else 1

job = tg.Job("parts", 1, epochs=9, checkpoint="saved")
job.set_task_builder(lambda task_id: Part())
status = job.start()
{after}
"""
STOP, FAIL = "os.kill(os.getpid(), signal.SIGUSR1); time.sleep(0.2)", "ctx.shutdown(3)"


def run(folder, fate, after=""):
    (folder / "parts.py").write_text(SCRIPT.format(fate=fate, after=after))
    return alone(folder, "parts.py")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fate", "after", "status"),
    [
        (STOP, "print(status)", 75),
        (STOP, "job.start()", 0),
        (FAIL, "", 3),
        ("os.mkdir('lock')", "", 1),
        (FAIL, "if status: print('skipped')", 0),
    ],
)
def test_a_stop_or_an_ignored_failure_becomes_the_status_of_the_script(tmp_path, fate, after, status):
    done = run(tmp_path, fate, after)
    assert done.returncode == status, done


@pytest.mark.slow
def test_the_libraries_of_such_a_script_still_close_their_files(tmp_path):
    import h5py

    assert run(tmp_path, STOP, "file = h5py.File('out.h5', 'w'); file['x'] = [1, 2]").returncode == 75
    with h5py.File(tmp_path / "out.h5") as file:
        assert list(file["x"]) == [1, 2]


@pytest.mark.slow
def test_a_log_that_cannot_be_written_is_no_success(tmp_path):
    script = SCRIPT.replace('checkpoint="saved"', 'log="rows.csv"')
    (tmp_path / "parts.py").write_text(script.format(fate="ctx.log(loss=0.5); os.mkdir('rows.csv')", after=""))
    done = alone(tmp_path, "parts.py")
    assert done.returncode == 1 and "the log cannot be written" in done.stderr, done
