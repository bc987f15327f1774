"""``taskgraph log``."""

from __future__ import annotations

import pytest
from click.testing import CliRunner
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from taskgraph.cli.main import main
from tests.core.snapshots.test_log import run


def log(*words):
    return CliRunner().invoke(main, ["log", *map(str, words)])


def test_it_prints_the_rows_of_a_job_that_has_failed(tmp_path):
    with pytest.raises(ZeroDivisionError):
        run(tmp_path, 5, lambda epoch: {"x": 1 / (2 - epoch)})
    assert log(tmp_path / "fit.csv", "--task", 1).stdout == "epoch,task,name,value\n0,1,x,0.5\n1,1,x,1.0\n"


def test_tensorboard_reads_the_means_of_the_tasks(tmp_path):
    file, directory = tmp_path / "fit.csv", tmp_path / "runs"
    file.write_text('epoch,task,name,value\n0,0,"a,b",1\n0,1,"a,b",2\n7,0,"a,b",0.25\n')
    assert log(file, "--tensorboard", directory).exit_code == 0
    events = EventAccumulator(str(directory)).Reload().Tensors("a,b")
    assert [(event.step, *event.tensor_proto.float_val) for event in events] == [(0, 1.5), (7, 0.25)]
    assert "already contains a run" in log(file, "--tensorboard", directory).output


def test_other_files_are_refused(tmp_path):
    for path in (__file__, tmp_path, tmp_path / "missing.csv"):
        done = log(path)
        assert (done.exit_code, "is not a log" in done.output) == (1, True)


@pytest.mark.parametrize(
    "saved",
    [
        b'\xef\xbb\xbf"epoch","task","name","value"\r\n"7","0","-x","0.5"\r\n,,,\r\n',
        b"epoch, task, name, value\n7, 0, -x, 0.5\n",
        b"sep=;\nEpoch;Task;Name;Value\n7,0;0;'-x;0,5",
        "My run\nname\tnote\tvalue\ttask\tepoch\n-x\tgood\t0.5\t0.0\t7.0\n".encode("utf-16"),
    ],
)
def test_it_reads_what_a_spreadsheet_has_saved(tmp_path, saved):
    (tmp_path / "fit.csv").write_bytes(saved)
    assert log(tmp_path / "fit.csv").stdout == "epoch,task,name,value\n7,0,'-x,0.5\n"


@pytest.mark.parametrize("row", ["1.000,0,x,1", '1,0,x,"1,234"', "1,0,x,0,5", "Total,,,3"])
def test_it_names_a_line_that_it_would_have_to_guess(tmp_path, row):
    (tmp_path / "fit.csv").write_text(f"epoch,task,name,value\n{row}\n")
    done = log(tmp_path / "fit.csv")
    assert (done.exit_code, "line 2:" in done.output) == (1, True)
