"""The four laws of docs/reference/output-rules.md: a job does no harm to files, and names those that may differ."""

from __future__ import annotations

import fcntl
import functools
import os
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from taskgraph.launch.preload import LIBRARY
from taskgraph.loops.outputs import reasons
from taskgraph.state.outputs.scope import HOME
from tests.helpers.scripts import LIMIT_S, run, start, write
from tests.loops.outputs.test_outputs import (
    APPEND,
    CLEARS,
    FRAMES,
    failed_in_step_5,
    kept,
    lines,
    refused,
    resumed,
    tree,
)

pytestmark = pytest.mark.skipif(not LIBRARY.exists(), reason="libjournal.so is not built")

UNSHARE = "unshare", "--map-root-user", "--mount"
PRELOADED = {"ranks": None, "env": {"LD_PRELOAD": str(LIBRARY)}}
"""One process that has the library as a rank has, at a fraction of the cost of a launch."""
C_STREAM = """    import ctypes
    libc = ctypes.CDLL(None)
    libc.fopen.restype = ctypes.c_void_p
    stream = ctypes.c_void_p(libc.fopen(b"log", MODE))
    tg.register(ctypes.c_void_p, scratch=True), tg.register(ctypes.CDLL, scratch=True)"""
PUTS = "        libc.fputs(b'%d\\n' % step, stream), libc.fflush(stream)"


@functools.cache
def can_mount():
    command = [*UNSHARE, "mount", "-t", "tmpfs", "tmpfs", "/tmp"]
    return subprocess.run(command, capture_output=True, timeout=LIMIT_S).returncode == 0


def on_small_disk(folder, megabytes, commands):
    """Run shell commands in `folder/disk`, a file system of its own. `job` runs the script of the folder."""
    if not can_mount():
        pytest.skip("this user cannot mount a file system")
    (folder / "disk").mkdir()
    job = f'job() {{ LD_PRELOAD="{LIBRARY}" "{sys.executable}" ../script.py; echo "status $?"; }}'
    text = f"{job}; mount -t tmpfs -o size={megabytes}m tmpfs disk && cd disk && {commands}"
    environ = os.environ | {"TASKGRAPH_CHECKPOINT": str(folder / "saved"), "OMPI_MCA_btl": "self"}
    command = [*UNSHARE, "sh", "-c", text]
    return subprocess.run(command, cwd=folder, env=environ, capture_output=True, text=True, timeout=LIMIT_S)


def is_named(done, path, why):
    """Return whether a job has warned of a file, and has said so again at its end, before any verdict."""
    lines = [line for line in done.stderr.splitlines() if line.startswith("taskgraph:") or "differ" in line]
    while lines[-1].startswith(("taskgraph: verified", "taskgraph: not verified", "taskgraph: NOT PROTECTED")):
        lines.pop()
    *earlier, last = lines
    return any(path in line and f"({why})" in line for line in earlier) and path in last and "may differ" in last


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(
    ("is_preloaded", "first", "count"),
    [(True, 0, 8), (False, 8, 4), *((first < 600, first, 50) for first in range(100, 700, 50))],
)
def test_a_job_among_neighbours_keeps_the_laws(tmp_path, is_preloaded, first, count):
    command = [sys.executable, Path(__file__).parents[2] / "programs/file_laws.py", str(first), str(first + count)]
    command = [*UNSHARE, *command, "disk"] if can_mount() else command
    environ = os.environ | {"TMPDIR": str(tmp_path), "LD_PRELOAD": str(LIBRARY) * is_preloaded}
    done = subprocess.run(command, env=environ, cwd=tmp_path, capture_output=True, text=True, timeout=280)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
    assert "undid the later changes" in done.stderr


# ---- law 1 ----


@pytest.mark.soak
@pytest.mark.parametrize("stays_open", [True, False])
def test_a_database_keeps_the_rows_that_another_program_adds_without_making_it_larger(tmp_path, stays_open):
    before = """    import sqlite3, subprocess
    table = sqlite3.connect("rows.db", isolation_level=None)
    table.execute("create table if not exists rows (line)")
    other = "import sqlite3; sqlite3.connect('rows.db', isolation_level=None).execute('insert into rows values (-1)')"
    """.rstrip()
    body = f"""
        table.execute("insert into rows values (?)", [step])
        if step == 5 and once("other"):
            subprocess.run([sys.executable, "-c", other], env={{}}, check=True)
            {"table.execute('insert into rows values (55)')" if stays_open else "table.close()"}"""
    script = failed_in_step_5(tmp_path, body, before, **PRELOADED)
    done = refused(script, "rows.db", reasons.DISTURBED, **PRELOADED)
    with closing(sqlite3.connect(tmp_path / "rows.db")) as table:
        assert (-1,) in table.execute("select * from rows").fetchall()
    assert is_named(done, "rows.db", reasons.DISTURBED)


@pytest.mark.soak
def test_the_journal_of_another_job_shows_its_rows_in_a_file_that_is_written_unseen(tmp_path):
    script = failed_in_step_5(tmp_path, PUTS, C_STREAM.replace("MODE", "b'a'"), **PRELOADED)
    with (tmp_path / "other.py").open("w") as other:
        other.write("import taskgraph as tg\nfor _ in tg.steps(2): print('other', file=open('log', 'a'))")
    assert run(tmp_path / "other.py", checkpoint="theirs", **PRELOADED).status == 0
    # A kill would have left no word of the size either.
    for log in (tmp_path / HOME).glob("of-script.py/*/*.log"):
        log.write_bytes(b"\n".join(line for line in log.read_bytes().split(b"\n") if not line.startswith(b"left")))
    done = refused(script, "log", reasons.OTHER_JOB, **PRELOADED)
    assert (tmp_path / "log").read_text() == lines(*range(6), "other", "other", *range(5, 8))
    assert is_named(done, "log", reasons.OTHER_JOB)


@pytest.mark.soak
def test_a_log_in_a_temporary_directory_keeps_the_rows_of_another_program(tmp_path):
    (tmp_path / "common").write_text("earlier\n")
    before = "    held = open('../common', 'a', buffering=1)"
    script = failed_in_step_5(tmp_path / "work", "        print(step, file=held)", before, ranks=None)
    with (tmp_path / "common").open("a") as file:
        file.write("other\n")
    done = refused(script, "common", reasons.DISTURBED, ranks=None)
    assert (tmp_path / "common").read_text() == lines("earlier", *range(6), "other", *range(5, 8))
    assert is_named(done, "common", reasons.DISTURBED)


@pytest.mark.soak
def test_what_a_step_has_put_into_a_cache_stays_and_is_named(tmp_path):
    for name in ("hub", "tagged"):
        (tmp_path / name).mkdir()
    (tmp_path / "tagged/CACHEDIR.TAG").touch()
    body = "        step == 5 and once('download') and (append('hub/data', 1), append('tagged/data', 1))"
    options = {"ranks": None, "env": {"HF_HOME": str(tmp_path / "hub")}}
    done = resumed(failed_in_step_5(tmp_path, body, **options), **options)
    assert f"hub/data, tagged/data ({reasons.CACHE})" in done.stderr
    assert "has not made them again" not in done.stderr


def test_a_resume_fails_while_a_reader_has_locked_a_file_and_then_gives_the_right_one(tmp_path):
    script = failed_in_step_5(tmp_path, "        append('log', step)", ranks=None)
    with (tmp_path / "log").open() as reader:
        fcntl.flock(reader, fcntl.LOCK_SH)
        done = run(script, checkpoint="saved", ranks=None)
    assert (done.status, (tmp_path / "log").read_text()) == (1, lines(*range(6)))
    assert f"log ({reasons.LOCKED}). Remove the cause and resume" in done.stderr
    assert "differ" not in resumed(script, ranks=None).stderr
    assert (tmp_path / "log").read_text() == lines(*range(8))


@pytest.mark.soak
@pytest.mark.parametrize("body", ["open('log', 'w').write(str(step))", "logging.warning(step)"])
def test_another_writer_ends_no_job_if_the_file_is_written_whole_or_by_logging(tmp_path, body):
    before = "    import logging\n    logging.basicConfig(filename='log')" * ("logging" in body)
    script = failed_in_step_5(tmp_path, f"        {body}", before, **PRELOADED)
    with (tmp_path / "log").open("a") as file:
        file.write("other\n")
    assert f"log ({reasons.DISTURBED})" in resumed(script, **PRELOADED).stderr


@pytest.mark.soak
def test_check_leaves_a_table_to_which_another_program_adds_a_row(tmp_path):
    (tmp_path / "table").write_text("earlier\n")
    source = """
        import subprocess
        table, own = open("table", "a", buffering=1), open("own", "w")
        for step in tg.steps(30):
            print(step, file=table), print(step, file=own)
            if step == 3:
                subprocess.run("echo other >> table", shell=True, env={})
    """
    command = [sys.executable, "-m", "taskgraph", "check", write(tmp_path, source)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=LIMIT_S)
    assert f"could not be restored: table ({reasons.DISTURBED})" in done.stderr
    assert "other" in (tmp_path / "table").read_text().split()
    assert not (tmp_path / "own").exists()


# ---- law 2 ----


@pytest.mark.soak
def test_a_file_from_before_the_job_comes_back_when_a_step_that_has_replaced_it_is_undone(tmp_path):
    (tmp_path / "count").write_text("0")
    body = """
        count = int(open("count").read())
        step == 5 and (append("count.new", count + 1), os.replace("count.new", "count"))"""
    done = resumed(failed_in_step_5(tmp_path, body, ranks=None), ranks=None)
    assert (tmp_path / "count").read_text() == "1\n"
    assert "may differ" not in done.stderr


@pytest.mark.soak
@pytest.mark.parametrize(
    ("kept", "why"), [(lines(4, 5), reasons.SHORTER), (lines("a note", *range(6)), reasons.DISTURBED)]
)
def test_an_edited_log_is_neither_filled_up_nor_cut_through(tmp_path, kept, why):
    body = f"{PUTS}\n        step == 5 and once('kill') and (time.sleep(0.5), os._exit(1))"
    script = write(tmp_path, f"{C_STREAM.replace('MODE', repr(b'a'))}\n    for step in tg.steps(8):\n{body}")
    options = PRELOADED | {"checkpoint_every": 5}
    assert run(script, checkpoint="saved", **options).status == 1
    (tmp_path / "log").write_text(kept)
    done = refused(script, "log", why, **options)
    assert (tmp_path / "log").read_text() == kept + lines(*range(5, 8))
    assert f"log ({why.partition(':')[0]})" in done.stderr.rpartition("may differ")[2]


@pytest.mark.soak
def test_after_its_log_was_compressed_a_job_goes_on_in_a_new_one(tmp_path):
    script = failed_in_step_5(tmp_path, "        print(step, file=log)", "    log = open('log', 'a')", ranks=None)
    subprocess.run(["gzip", tmp_path / "log"], check=True, timeout=LIMIT_S)
    done = resumed(script, ranks=None)
    assert (tmp_path / "log").read_text() == lines(*range(5, 8))
    assert is_named(done, "log", reasons.MISSING)


@pytest.mark.soak
def test_a_file_that_an_undone_step_has_written_and_emptied_does_not_stay_as_a_marker(tmp_path):
    body = """
        step == 5 and say(sorted({"new", "old"} & set(os.listdir())))
        step == 5 and (append("new", 1), os.rename("new", "old"), open("old", "w").close())"""
    assert resumed(failed_in_step_5(tmp_path, body, **PRELOADED), **PRELOADED).stdout == "[]\n"


LATE_FRAME = """
        step == 5 and once("late") and (append("frame4.part", 4), os.rename("frame4.part", "frame4"))
        step == 7 and say(os.path.exists("frame4"))"""


@pytest.mark.soak
def test_a_complete_file_that_the_steps_do_not_make_again_is_put_back_behind_the_failure(tmp_path):
    done = resumed(failed_in_step_5(tmp_path, LATE_FRAME, ranks=None), ranks=None)
    assert (done.stdout, (tmp_path / "frame4").read_text()) == ("True\n", "4\n")
    assert is_named(done, "frame4", reasons.PUT_BACK)


@pytest.mark.soak
def test_after_an_edit_nothing_is_put_back(tmp_path):
    script = failed_in_step_5(tmp_path, LATE_FRAME, ranks=None)
    script.write_text(script.read_text().replace("step == 7 and", "step > 6 and"))
    assert resumed(script, ranks=None, resume="changed").stdout == "False\n"
    assert not (tmp_path / "frame4").exists()


@pytest.mark.soak
def test_after_a_rewind_nothing_is_put_back_and_a_second_choice_names_the_hole(tmp_path):
    body = "        assert step != int(os.environ['FAILS'])\n        once(step) and append(f'frame{step}', step)"
    script = write(tmp_path, f"{APPEND}    for step in tg.steps(16):\n{body}\n        time.sleep(0.1)")

    def after(rewinds_to, fails_in, **more):
        if rewinds_to is not None:
            rewind = [sys.executable, "-m", "taskgraph", "checkpoint", "rewind", "saved", str(rewinds_to)]
            subprocess.run(rewind, cwd=tmp_path, check=True, capture_output=True, timeout=LIMIT_S)
        options = {"checkpoint_every": 4, "keep_checkpoints": 10, "resume": "changed"} | more
        return run(script, ranks=None, checkpoint="saved", env={"FAILS": str(fails_in)}, **options)

    assert after(None, 13).status == after(4, 4).status == 1
    for done in after(12, -1), after(None, -1):
        assert (done.status, "these files would differ" in done.stderr) == (1, True), done
    done = after(None, -1, strict=0)
    assert sorted(tree(tmp_path).keys() & {f"frame{step}" for step in range(4, 13)}) == []
    assert (done.status, "frame10" in done.stderr.rpartition("may differ")[2]) == (0, True), done


@pytest.mark.soak
def test_a_job_leaves_the_copies_of_another_one_that_is_being_relaunched(tmp_path):
    source = f"""{APPEND}
    import shutil
    shutil.rmtree(case := os.environ["CASE"], ignore_errors=True), os.mkdir(case)
    if case == "a" and os.path.exists("once."):
        say("loads")
        while not os.path.exists("b/7"):
            time.sleep(0.05)
    for step in tg.steps(8, name=case):
        append(f"{{case}}/{{step}}", step)
        if case == "a" and step == 5:
            die_once(rank=0)
    """
    with start(script := write(tmp_path, source), ranks=1, env={"CASE": "a"}) as job:
        job.wait_for_line("^loads", LIMIT_S)
        assert run(script, ranks=1, env={"CASE": "b"}).status == 0
        assert job.finish(LIMIT_S).status == 0
    assert tree(tmp_path) == {f"{case}/{step}": b"%d\n" % step for case in "ab" for step in range(8)}


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("is_computed", [False, True])
def test_a_second_start_beside_the_running_job_is_refused_before_its_script_or_else_is_named(tmp_path, is_computed):
    source = f"""
        log = open("log", "w", buffering=1)
        for step in tg.steps(8, name={"'job'.lower()" if is_computed else "'job'"}):
            print(step, file=log)
            step == 5 and say("waits")
            while step == 5 and not os.path.exists("once.refused"):
                time.sleep(0.05)
    """
    script = write(tmp_path, source)
    with start(script, ranks=1, checkpoint="saved") as job:
        job.wait_for_line("^waits", LIMIT_S)
        assert "job 'job' is running" in run(script, ranks=1, checkpoint="saved").stderr
        (tmp_path / "once.refused").touch()
        done = job.finish(LIMIT_S)
    assert "ANOTHER RUN" not in done.stderr
    if is_computed:
        assert (done.status, f"log ({reasons.SECOND_START}). To get" in done.stderr) == (1, True), done
        assert kept(tmp_path).decode() == lines(*range(6))
    else:
        assert (tmp_path / "log").read_text() == lines(*range(8))


@pytest.mark.soak
def test_what_a_child_removes_before_the_loop_comes_back(tmp_path):
    before = "    os.system('rm -rf frames'), os.mkdir('frames')"
    done = resumed(failed_in_step_5(tmp_path, FRAMES, before, **PRELOADED), **PRELOADED)
    assert tree(tmp_path / "frames") == {str(step): b"%d\n" % step for step in range(8)}
    assert "may differ" not in done.stderr


@pytest.mark.soak
def test_sed_and_a_link_on_another_file_system_go_back(tmp_path):
    source = """
    import subprocess
    for step in tg.steps(8, outputs=[".", "far"]):
        step or (open("text", "w").write("x"), os.symlink("0", "far/latest"))
        subprocess.run(["sed", "-i", f"s/$/{step}/", "text"], check=True)
        last = os.readlink("far/latest")
        os.remove("far/latest"), os.symlink(f"{last}{step}", "far/latest")
        assert step != 5 or not once("bug")
    say(open("text").read(), os.readlink("far/latest"), len(os.listdir()))
    """
    write(tmp_path, source)
    done = on_small_disk(tmp_path, 8, "mkdir far && mount -t tmpfs tmpfs far && job; job")
    assert done.stdout == "status 1\nx01234567 001234567 4\nstatus 0\n", done.stderr


@pytest.mark.parametrize("fails", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_outputs_and_journal_are_synced_before_a_checkpoint_and_a_failure_of_that_is_named(tmp_path, fails):
    source = f"""{APPEND}
    def fsync(fd, real=os.fsync):
        path = os.path.relpath(os.readlink(f"/proc/self/fd/{{fd}}"))
        say(path)
        if path == "log" and {fails}:
            raise OSError(5, "Input/output error")
        real(fd)
    os.fsync = fsync
    for step in tg.steps(3):
        append("log", step)
    """
    done = run(write(tmp_path, source), ranks=None, checkpoint="saved")
    synced = done.stdout.split()
    last = max(at for at, path in enumerate(synced) if "manifest" in path)
    assert "log" in synced[:last]
    assert any(path.startswith(HOME) and path.endswith(".log") for path in synced[:last])
    assert (done.status, f"log ({reasons.UNSYNCED})" in done.stderr) == (0, fails)


# ---- law 3 ----


@pytest.mark.soak
def test_a_frame_of_an_earlier_step_that_is_missing_or_shorter_is_named(tmp_path):
    script = failed_in_step_5(tmp_path, "        append(f'frame{step}', step)", ranks=None)
    (tmp_path / "frame1").unlink(), (tmp_path / "frame2").write_text("")
    done = refused(script, "frame2", reasons.SHORTER, ranks=None)
    assert is_named(done, "frame1", reasons.MISSING)
    assert is_named(done, "frame2", reasons.SHORTER)


@pytest.mark.soak
def test_a_warning_that_goes_to_the_log_of_the_program_does_not_damage_it(tmp_path):
    (tmp_path / "older").write_text("old\n")
    time.sleep(0.1)  # the clock of files ticks in milliseconds, and this one must be older than the job
    before = "    import logging\n    logging.basicConfig(filename='log', filemode='w', format='%(message)s')"
    body = "        logging.warning(step)\n        np.memmap('older')[0] = step"
    script = failed_in_step_5(tmp_path, body, before, **PRELOADED)
    resumed(script, **PRELOADED)
    *first, warning = (logged := (tmp_path / "log").read_text().splitlines())[:6]
    assert [*first, *logged[6:]] == [*map(str, range(8))]
    assert f"older ({reasons.FOREIGN})" in warning


@pytest.mark.soak
def test_lines_that_a_thread_has_written_for_earlier_steps_are_named(tmp_path):
    body = """
        late = threading.Thread(target=append, args=("log", f"of step {step - 1} {os.path.exists('once.bug')}"))
        late.start(), late.join()"""
    done = resumed(failed_in_step_5(tmp_path, body, "    import threading", **PRELOADED), **PRELOADED)
    assert is_named(done, "log", reasons.THREAD)


@pytest.mark.soak
def test_files_that_swap_their_names_are_left_and_named(tmp_path):
    before = "    import ctypes"
    body = """
        step or (append("a", "a"), append("b", "b"))
        step == 5 and once("swap") and ctypes.CDLL(None).renameat2(-100, b"a", -100, b"b", 2)"""
    done = resumed(failed_in_step_5(tmp_path, body, before, **PRELOADED), **PRELOADED)
    assert [(tmp_path / name).read_text() for name in "ab"] == ["b\n", "a\n"]
    assert is_named(done, "a, b", reasons.EXCHANGED)


@pytest.mark.soak
def test_a_rank_that_has_lost_the_library_as_in_a_container_names_what_it_has_not_seen(tmp_path):
    body = f"{PUTS}\n        step == 5 and die_once(rank=0)"
    script = write(tmp_path, f"{C_STREAM.replace('MODE', repr(b'w'))}\n    for step in tg.steps(8):\n{body}")
    done = run(script, ranks=1, flags=["--", "env", "-u", "LD_PRELOAD", sys.executable])
    assert "libjournal.so is not in LD_PRELOAD" in done.stderr
    assert (done.status, "these files would differ from those of an uninterrupted run: log" in done.stderr) == (1, True)


# ---- law 4 ----


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("options", [PRELOADED, {"ranks": None}])
def test_the_program_keeps_its_locks(tmp_path, options):
    source = """
        import fcntl, subprocess
        lock = open("lock", "w")
        fcntl.lockf(lock, fcntl.LOCK_EX)
        for step in tg.steps(3):
            lock.seek(0), lock.write(str(step)), lock.flush()
            open("lock.other", "w").close(), os.truncate("lock", 1)
        other = "import fcntl; fcntl.lockf(open('lock', 'a'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
        say(subprocess.run([sys.executable, "-c", other], capture_output=True, text=True).stderr.split()[-6])
    """
    done = run(write(tmp_path, source), checkpoint="saved", **options)
    assert done.stdout == "BlockingIOError:\n", done


def test_nothing_is_copied_of_a_file_from_before_the_job_that_is_only_mapped_or_open(tmp_path):
    for name in ("mapped", "patched"):
        (tmp_path / name).write_bytes(bytes(1 << 20))
    source = """
        data, patched = np.memmap("mapped"), open("patched", "r+b", buffering=0)
        for step in tg.steps(5, scratch=["data"]):
            patched.seek(5000 + 9000 * step), patched.read(9000), data[:9000].sum()
    """
    time.sleep(0.05)  # the clock of files ticks in milliseconds
    assert run(write(tmp_path, source), checkpoint="saved", **PRELOADED).status == 0
    assert sum(path.stat().st_size for path in (tmp_path / HOME).rglob("*") if path.is_file()) < 9000


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("last", [1_000_000, 9_000_000])
def test_the_journal_gives_way_before_the_disk_is_full_and_when_the_program_needs_its_room(tmp_path, last):
    source = f"""
        for step in tg.steps(20):
            with open("state.new", "wb") as file:
                file.write(bytes(1_000_000 if step < 19 else {last}))
            os.replace("state.new", "state")
    """
    write(tmp_path, source)
    done = on_small_disk(tmp_path, 10, "job")
    assert done.stdout == "status 0\n", done.stderr


@pytest.mark.soak
def test_a_relaunch_that_cannot_record_does_not_empty_the_log_of_the_first_launch(tmp_path):
    body = "        print(step, file=log)\n        assert step != 5 or not once('bug')"
    write(tmp_path, f"    log = open('log', 'w')\n    for step in tg.steps(8):\n{body}")
    done = on_small_disk(tmp_path, 1, "job; cat /dev/zero > filler; job; wc -l < log; rm filler; job; xargs < log")
    assert done.stdout == "status 1\nstatus 1\n6\nstatus 0\n0 1 2 3 4 5 6 7\n", done.stderr
    assert "log stays as it is" in done.stderr


@pytest.mark.soak
def test_ranks_have_logs_of_their_own_and_their_common_file_goes_back(tmp_path):
    source = f"""{APPEND}
    import glob
    held = open("held", "a", buffering=1)
    for step in tg.steps(8):
        append("common", step), print(step, file=held)
        comm.Barrier()
        if step == 5:
            say(len({{os.path.basename(log).split(".")[1] for log in glob.glob("{HOME}/*/*/*.*.*.log")}}))
            comm.Barrier(), die_once()
    """
    done = run(write(tmp_path, source), ranks=3)
    assert done.stdout.split()[0] == "3", done
    assert tree(tmp_path) == dict.fromkeys(("common", "held"), lines(*sorted([*range(8)] * 3)).encode())
    assert "may differ" not in done.stderr


@pytest.mark.soak
def test_a_file_that_the_ranks_make_together_is_their_own_beside_an_older_journal(tmp_path):
    (tmp_path / HOME / "of-script.py").mkdir(parents=True)
    source = f"""{APPEND}
    with open("common", "a", buffering=1) as common:
        comm.Barrier(), print("head", file=common), comm.Barrier()
    for step in tg.steps(4):
        append("common", step), comm.Barrier()
        step == 2 and die_once()
    """
    done = run(write(tmp_path, source))
    assert (tmp_path / "common").read_text() == lines("head", "head", 0, 0, 1, 1, 2, 2, 3, 3), done


@pytest.mark.soak
def test_without_locks_a_program_that_asks_whether_it_resumes_finds_its_files_rolled_back(tmp_path):
    before = """    import fcntl
    def lockf(*arguments):
        raise OSError(38, "Function not implemented")
    fcntl.lockf = lockf
    tg.resuming() and say(*open('log').read().split())"""
    done = resumed(failed_in_step_5(tmp_path, "        append('log', step)", before, ranks=None), ranks=None)
    assert done.stdout == "0 1 2 3 4\n"
    assert (tmp_path / "log").read_text() == lines(*range(8))


def test_a_fresh_start_keeps_what_it_overwrites_of_the_finished_run(tmp_path):
    source = f"""{APPEND}{CLEARS}
    log = open("log", "w")
    for step in tg.steps(3):
        print(step, os.environ["WORD"], file=log), append(f"frames/{{step}}", step or os.environ["WORD"])
        with open("last", "w") as last:
            last.write(os.environ["WORD"])
    """
    script = write(tmp_path, source)
    for word in ("old", "new"):
        done = run(script, ranks=None, checkpoint="saved", env={"WORD": word})
    (previous,) = (tmp_path / HOME / "previous").iterdir()
    kept = {str(path.relative_to(previous)): path.read_text() for path in previous.rglob("*") if path.is_file()}
    assert kept == {"log": "0 old\n1 old\n2 old\n", "frames/0": "old\n", "last": "old"}
    assert f"are kept in {HOME}/previous/" in done.stderr


@pytest.mark.soak
def test_a_frame_that_a_rewind_has_taken_away_is_not_put_back_although_nothing_was_edited(tmp_path):
    body = """
        once(step) and append(f"frame{step}", step)
        time.sleep(0.1)
        assert step != 13 or not once("bug")"""
    script = write(tmp_path, f"{APPEND}    for step in tg.steps(16):{body}")
    options = {"ranks": None, "checkpoint": "saved", "checkpoint_every": 4, "keep_checkpoints": 10}
    assert run(script, **options).status == 1
    rewind = [sys.executable, "-m", "taskgraph", "checkpoint", "rewind", "saved", "4"]
    subprocess.run(rewind, cwd=tmp_path, check=True, capture_output=True, timeout=LIMIT_S)
    assert run(script, **options).status == 0
    assert {path.name for path in tmp_path.glob("frame*")} == {f"frame{step}" for step in (0, 1, 2, 3, 14, 15)}
