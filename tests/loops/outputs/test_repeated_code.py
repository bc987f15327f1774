"""The code before and between the loops runs again after a failure, and destroys nothing."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from taskgraph.launch.preload import LIBRARY
from taskgraph.loops.outputs import reasons
from taskgraph.state.outputs.scope import HOME
from tests.helpers.scripts import WITHOUT_SEGMENTS, run, write
from tests.loops.outputs.test_file_laws import PRELOADED, is_named
from tests.loops.outputs.test_outputs import APPEND, CLEARS, FRAMES, failed_in_step_5, kept, lines, resumed, tree

pytestmark = pytest.mark.skipif(not LIBRARY.exists(), reason="libjournal.so is not built")

PLAIN = {"ranks": None}
ALL_FRAMES = {str(step): b"%d\n" % step for step in range(8)}
BY_CHILD = "        os.system(f'echo {step} > frames/{step}')"


@pytest.mark.soak_except(1)
@pytest.mark.parametrize(
    ("is_preloaded", "first", "count"),
    [(True, 0, 6), (False, 6, 4), *((first < 400, first, 50) for first in range(100, 600, 50))],
)
def test_random_destructive_code_loses_no_byte(tmp_path, is_preloaded, first, count):
    command = [sys.executable, Path(__file__).parents[2] / "programs/repeated_code.py", str(first), str(first + count)]
    environ = os.environ | {"TMPDIR": str(tmp_path), "LD_PRELOAD": str(LIBRARY) * is_preloaded}
    done = subprocess.run(command, env=environ, cwd=tmp_path, capture_output=True, text=True, timeout=280)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
    assert "undid the later changes" in done.stderr


@pytest.mark.soak
def test_a_directory_comes_back_with_the_files_of_others_but_an_address_and_a_stop_do_not(tmp_path):
    before = f"""{CLEARS}
    append("frames/address", os.getpid())
    os.path.exists("STOP") and os.remove("STOP")"""
    body = f"{BY_CHILD}\n        step == 7 and say(int(open('frames/address').read()) == os.getpid())"
    script = failed_in_step_5(tmp_path, body, before, **PLAIN)
    (tmp_path / "frames/notes").write_text("mine"), (tmp_path / "STOP").write_text("please")
    address = (tmp_path / "frames/address").read_bytes()
    done = resumed(script, **PLAIN)
    assert done.stdout == "True\n"
    assert tree(tmp_path / "frames").items() > (ALL_FRAMES | {"notes": b"mine"}).items()
    assert not (tmp_path / "STOP").exists()
    assert kept(tmp_path) == b"please" + address
    assert is_named(done, "STOP", reasons.REPEATED)
    assert "replaced or removed frames/address;" in done.stderr


@pytest.mark.soak
@pytest.mark.parametrize("is_edited", [False, True])
def test_a_file_that_only_that_code_has_written_comes_back_unless_the_script_was_edited(tmp_path, is_edited):
    script = failed_in_step_5(tmp_path, FRAMES, f"{CLEARS}\n    once('a') and append('frames/plan', 'a')", **PLAIN)
    script.write_text(script.read_text() + "\n# an edit" * is_edited)
    resumed(script, **PLAIN)
    assert ((tmp_path / "frames/plan").exists(), kept(tmp_path)) == ((False, b"a\n") if is_edited else (True, b""))


@pytest.mark.soak
@pytest.mark.parametrize("given", ["variable", "'saved'", "'SAVED'.lower()"])
@pytest.mark.parametrize("harm", ["git clean", "renamed"])
def test_without_its_journal_a_job_still_gets_its_directory_back(tmp_path, given, harm):
    options = PLAIN | ({"checkpoint": "saved"} if given == "variable" else {})
    loop = f"tg.steps(8, name='job'{f', checkpoint={given}' * (given != 'variable')})"
    body = f"{FRAMES}\n        assert step != 5 or not once('bug')"
    script = write(tmp_path, f"{APPEND}{CLEARS}\n    for step in {loop}:\n{body}")
    assert run(script, **options).status == 1
    assert (tmp_path / HOME / ".gitignore").read_text() == "*\n"
    if harm == "renamed":
        script = script.rename(tmp_path / "other.py")
    else:
        shutil.rmtree(tmp_path / HOME)
    done = run(script, resume="changed", **options)
    assert done.status == 0, done
    assert tree(tmp_path / "frames") == ALL_FRAMES | ({} if harm == "renamed" else {"5": b"5\n5\n"})
    assert ("the journal is missing" in done.stderr) == (harm != "renamed")


@pytest.mark.soak
def test_a_relaunch_without_a_state_keeps_the_backup_that_it_removes(tmp_path):
    (tmp_path / "out").mkdir(), (tmp_path / "out/result").write_text("of last week")
    source = """
        import shutil
        if comm.rank == 0:
            shutil.rmtree("out.bak", ignore_errors=True), os.rename("out", "out.bak"), os.mkdir("out")
        comm.Barrier()
        die_once(rank=0)
        for step in tg.steps(2):
            pass
    """
    done = run(write(tmp_path, WITHOUT_SEGMENTS + source), ranks=2)
    assert (done.status, kept(tmp_path)) == (0, b"of last week"), done
    assert "out.bak/result" in done.stderr


@pytest.mark.soak
@pytest.mark.parametrize("options", [PLAIN, PRELOADED])
def test_directories_are_made_and_copied_a_second_time(tmp_path, options):
    before = """    import shutil
    os.makedirs("frames")
    for step in tg.steps(2):
        append(f"frames/first{step}", step)
    shutil.copytree("frames", "copy")"""
    done = resumed(failed_in_step_5(tmp_path, FRAMES, before, **options), **options)
    first = {"first0": b"0\n", "first1": b"1\n"}
    assert (tree(tmp_path / "frames"), tree(tmp_path / "copy")) == (ALL_FRAMES | first, first)
    assert "may differ" not in done.stderr


@pytest.mark.soak
def test_of_the_ranks_that_make_a_directory_again_only_one_succeeds(tmp_path):
    source = """
        try:
            has_won = os.mkdir("lock") is None
        except FileExistsError:
            has_won = False
        say(comm.allreduce(int(has_won)))
        for step in tg.steps(4):
            step == 2 and die_once()
    """
    assert run(write(tmp_path, source)).stdout == "1\n1\n"


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("first_loop", ["", "for _ in tg.steps(1): pass"])
def test_other_code_that_cannot_run_twice_is_named_and_not_launched_again(tmp_path, ranks, first_loop):
    source = f"""{APPEND}
    import shutil
    comm.rank or (shutil.rmtree("frames", ignore_errors=True), os.mkdir("frames"))
    {first_loop}
    comm.rank or open("run.id", "x").close()
    for step in tg.steps(8):
        comm.rank or append(f"frames/{{step}}", step)
        step == 5 and die_once(rank=0)
    """
    script = write(tmp_path, source)
    done = run(script, ranks=ranks)
    line = next(at for at, text in enumerate(script.read_text().splitlines(), 1) if "run.id" in text)
    assert (done.status, done.stderr.count("launching it again")) == (1, 1), done
    assert f"line {line} of script.py cannot run twice" in done.stderr
    assert tree(tmp_path / "frames") == {str(step): lines(step).encode() for step in range(6)}


@pytest.mark.soak
def test_on_a_file_system_without_hard_links_removed_files_are_renamed_and_not_copied(tmp_path):
    source = "#include <errno.h>\nint link(const char *from, const char *to) { return errno = EPERM, -1; }"
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", tmp_path / "no.so"], input=source.encode(), check=True)
    options = PLAIN | {"env": {"LD_PRELOAD": f"{LIBRARY}:{tmp_path / 'no.so'}"}}
    script = failed_in_step_5(tmp_path, FRAMES, CLEARS, **options)
    with (tmp_path / "frames/0").open() as first:
        resumed(script, **options)
        assert (tmp_path / "frames/0").samefile(f"/proc/self/fd/{first.fileno()}")
    assert tree(tmp_path / "frames") == ALL_FRAMES


@pytest.mark.soak
@pytest.mark.parametrize("options", [PLAIN, PRELOADED])
def test_frames_of_spawned_workers_that_import_the_script_come_back(tmp_path, options):
    script = tmp_path / "script.py"
    script.write_text(
        """import multiprocessing, os, pathlib, shutil
import taskgraph as tg
def save(step):
    pathlib.Path(f"frames/{step}").write_text(f"{step}\\n")
if __name__ == "__main__":
    shutil.rmtree("frames", ignore_errors=True), os.mkdir("frames")
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        for step in tg.steps(8, checkpoint_every=5, scratch=["pool"]):
            pool.apply(save, [step])
            assert step != 5 or os.path.exists("once.bug") or os.mknod("once.bug")
"""
    )
    assert run(script, checkpoint="saved", **options).status == 1
    resumed(script, **options)
    assert tree(tmp_path / "frames") == ALL_FRAMES


@pytest.mark.soak
def test_a_script_that_exits_because_its_directory_exists_is_told_so_at_the_first_relaunch(tmp_path):
    source = """
        os.path.exists("out") and sys.exit("out exists")
        os.mkdir("out")
        for step in tg.steps(8):
            step == 5 and die_once(rank=0)
    """
    done = run(write(tmp_path, source), ranks=1)
    assert (done.status, done.stderr.count("launching it again")) == (1, 1), done
    assert "of script.py cannot run twice" in done.stderr


@pytest.mark.soak
def test_what_a_child_has_made_in_an_undone_step_is_undone_although_its_directory_was_renamed(tmp_path):
    before = "    os.path.exists('frames') and os.rename('frames', 'old')\n    os.mkdir('frames')"
    done = resumed(failed_in_step_5(tmp_path, BY_CHILD, before, **PRELOADED), **PRELOADED)
    assert tree(tmp_path / "frames") == ALL_FRAMES
    assert "may differ" not in done.stderr, done
