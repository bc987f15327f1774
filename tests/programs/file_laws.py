"""Run a job among neighbours, and print each seed with which it breaks a law of docs/reference/output-rules.md.

file_laws.py FIRST LAST [disk]

The job changes files at random, has a thread and children, and is killed, stopped and rewound. Between its steps and
its lives act a second job, a user and, with `disk`, a program that fills the disk, which needs the right to mount.
Each life is a forked process in the place of a rank. This process is the model: it knows the tree at each boundary, and
all that the neighbours have written, and it judges the tree after each resume and at the end.
"""

import dataclasses
import gc
import gzip
import os
import random
import re
import shutil
import subprocess
import sys
import threading
import traceback
from contextlib import suppress
from multiprocessing import Pipe
from pathlib import Path

from random_files import IS_PRELOADED, NAMES, change, tree

from taskgraph import trace
from taskgraph.config import Config
from taskgraph.errors import UsageError
from taskgraph.loops.outputs import leader, report, trimming
from taskgraph.loops.outputs.restore import OutputFiles
from taskgraph.loops.outputs.start import ProgramStart
from taskgraph.notices import say
from taskgraph.state.outputs import file_events
from taskgraph.state.outputs.scope import HOME

STEPS, LIVES, LAG, LIMIT_S = 24, 9, 2, 60
KILLED, STOPPED, FAILED = 9, 75, 3
FOREIGN = re.compile(rb"<foreign \d+>\n")
OLDER = b"older than the job\n"
OF_LINES = "table", "log", "held"


def meet(place, number):
    return number


def begin(name, arguments, before_the_loop, *, resumes, attempt=0):
    """Do what a rank does up to its loop. Return its files, and what the code before the loop returns."""
    sys.argv[1:] = arguments
    os.environ["TASKGRAPH_SUPERVISED"] = supervised = f"{attempt}{'+' * resumes}:{ord(name):013x}:/nowhere"
    os.environ.pop("TG_JOURNAL", None)  # the model has imported taskgraph too, but a life is not its child
    program = ProgramStart()
    program.listen()
    file_events.listeners[:] = [program.hear]
    files = OutputFiles(program)
    result = before_the_loop()
    files.configure(Config(name=name, num_tasks=1, supervised=supervised, strict=False))
    files.begin_loop()
    files.start(meet, resumes=resumes)
    return files, result


def boundary(files, number):
    files.flush()
    contents, mark = files.contents(), files.advance(number)
    if files._leader is not None:
        files._leader.trimmer.join()
    return mark, contents


def append(path, text):
    with open(path, "a") as file:
        print(text, file=file)


# ---- the job ----


def before_the_loop(seed):
    if IS_PRELOADED and seed % 2:
        subprocess.run(["rm", "-rf", "frames"], check=True)
    else:
        shutil.rmtree("frames", ignore_errors=True)
    os.makedirs("frames")
    Path("private").write_text("step 0\n")
    return open("held", "w", buffering=1), open("table", "a", buffering=1)


def step(seed, number, streams, die):
    rng = random.Random(f"{seed} {number}")
    for _ in range(rng.randrange(4)):
        change(rng)
        die()
    for stream in streams:
        print(f"step {number}", file=stream)
    append("log", f"step {number}")
    if number:
        append("private", f"step {number}")
    if rng.random() < 0.3:
        Path("settings.new").write_text(f"as of step {number}\n")
        die()
        os.replace("settings.new", "settings")
    if number >= LAG:  # a thread that lags behind the steps, and whose queue is not part of the state
        yield number - LAG
    if IS_PRELOADED and rng.random() < 0.15:
        subprocess.run(f"echo step {number} >> of_child", shell=True, check=False)
    if IS_PRELOADED and rng.random() < 0.1:
        subprocess.run(["sed", "-i", f"1s/^/{number}/", "settings"], check=False, stderr=subprocess.DEVNULL)


def write_frame(number):
    thread = threading.Thread(target=Path(f"frames/{number}").write_text, args=(f"frame {number}\n",))
    thread.start()
    thread.join()


def live(seed, life, state, is_rewind, kept, model):
    """Run the job from a state until its fate strikes."""
    fate = random.Random(f"{seed} life {life}")

    def die(chance=0.03):
        if life < LIVES - 1 and fate.random() < chance:
            os._exit(KILLED)

    def ask(*request):
        model.send(request)
        assert model.poll(LIMIT_S)
        return model.recv()

    name = report.FileReport.name
    report.FileReport.name = lambda self, files, *rest: (ask("named", files), name(self, files, *rest))
    trimming.Trimmer._of_checkpoints = lambda self: kept
    leader.JournalLeader._is_rewind = lambda *_: is_rewind
    trace.hook = lambda point, subject: die(0.03)
    threading.excepthook = lambda failure: os._exit(FAILED)
    files, streams = begin("a", [], lambda: before_the_loop(seed), resumes=state is not None)
    first = 0
    if state is not None:
        die(0.15)
        first = state.step
        say(*files.restore(state.mark, state.contents, meet, is_edited=False))
        ask("resumed")
    for number in range(first, STEPS):
        files.note_progress((0, number), (0, number + 1))
        if (state is None and number == 0) or (number > first and fate.random() < 0.35):
            mark, contents = boundary(files, ask("number"))
            die(0.04 * bool(number))
            if ask("saved", number, mark, contents):
                kept.add(mark.segment)
            if number and life < LIVES - 1 and fate.random() < 0.08:
                files.leave()
                os._exit(STOPPED)
        for frame in step(seed, number, streams, die):
            if frame >= first:
                write_frame(frame)
        ask("stepped")
    for stream in streams:
        stream.close()
    boundary(files, ask("number"))
    files.conclude()
    files.finish()


# ---- its neighbours ----


def second_job(rows, number):
    """Another case of a sweep. It empties a directory of its own, and keeps the table open."""

    def before():
        shutil.rmtree("theirs", ignore_errors=True)
        os.mkdir("theirs")
        return open("table", "a", buffering=1)

    files, table = begin("b", [], before, resumes=False)
    for at, row in enumerate(rows):
        boundary(files, at)
        table.write(row.decode())
        Path(f"theirs/{at}").write_text(f"{number}")
    boundary(files, len(rows))
    files.conclude()
    files.finish()


def fork(function, *arguments):
    if pid := os.fork():
        return pid
    try:
        function(*arguments)
    except BaseException as error:
        if os.path.exists("filler") and isinstance(error, OSError | subprocess.SubprocessError | UsageError):
            os._exit(FAILED)
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def status_of(pid):
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


@dataclasses.dataclass
class State:
    step: int
    mark: object
    contents: dict
    tree: dict
    is_checkpoint: bool
    named: set = dataclasses.field(default_factory=set)


class Model:
    def __init__(self, seed, has_disk):
        self.seed, self.rng, self.root = seed, random.Random(f"{seed} model"), Path.cwd()
        # Without the preloaded library nothing shows an edit of a file that was open since the last boundary.
        neighbours = [self.edit] * IS_PRELOADED + [self.move, self.sweep]
        self.neighbours = [one for one in neighbours if self.rng.random() < 0.5]
        self.neighbours += [self.fill] * (has_disk and self.rng.random() < 0.4)
        self.states, self.abandoned, self.named = [], [], set()
        self.rows = self.boundaries = 0
        self.foreign, self.touched, self.theirs = set(), set(), {}
        self.has_rewound = self.was_full = self.is_rewind = False
        Path("settings").write_bytes(OLDER)

    def tree(self):
        return {path: content for path, content in tree(self.root).items() if content is not True and path != "filler"}

    def foreign_rows(self):
        return {row for path, content in self.tree().items() for row in FOREIGN.findall(content)}

    def row(self):
        self.rows += 1
        return b"<foreign %d>\n" % self.rows

    def victim(self):
        paths = [*NAMES, "log", "settings", "frames/1", *["held", "table"] * IS_PRELOADED]
        path = self.rng.choice(paths)
        return path if os.path.isfile(path) and os.path.getsize(path) else None

    def edit(self, is_running):
        if (path := self.victim()) is None or (is_running and path == "held"):
            return
        self.touched.add(path)
        if self.rng.random() < 0.6 or is_running:
            with open(path, "ab") as file:
                file.write(self.row())
        else:
            Path(path).write_bytes(b"".join(Path(path).read_bytes().splitlines(keepends=True)[2:]))

    def move(self, is_running):
        if (path := self.victim()) is None or (is_running and path in ("held", "table")):
            return
        self.touched.add(path)
        self.rows += 1
        if self.rng.random() < 0.5:
            os.rename(path, f"moved.{self.rows}")
        else:
            Path(f"moved.{self.rows}.gz").write_bytes(gzip.compress(Path(path).read_bytes()))
            os.remove(path)

    def sweep(self, is_running):
        if not os.path.exists("filler") and os.path.exists("table"):
            self.touched.add("table")
            assert status_of(fork(second_job, [self.row(), self.row()], self.rows)) == 0, "the second job has failed"
            self.theirs = {f"theirs/{at}": b"%d" % self.rows for at in range(2)}

    def fill(self, is_running):
        self.was_full = True
        with open("filler", "ab", buffering=0) as filler:
            while True:
                filler.write(bytes(1 << 16))

    def let_act(self, chance, *, is_running):
        if self.neighbours and self.rng.random() < chance:
            with suppress(OSError):
                self.rng.choice(self.neighbours)(is_running)

    def choose_state(self):
        """Go on from one of the last snapshots, rewind to a checkpoint, or take a rewind back."""
        checkpoints = [one for one in self.states if one.is_checkpoint]
        if self.abandoned and self.rng.random() < 0.3:
            self.states, self.abandoned, self.is_rewind = [self.abandoned[-1]], [], True
        elif len(checkpoints) > 1 and self.rng.random() < 0.12:
            self.abandoned = checkpoints[-1:]
            self.states = self.states[: self.states.index(self.rng.choice(checkpoints[:-1])) + 1]
            self.has_rewound = self.is_rewind = True
        else:
            del self.states[max(1, len(self.states) - self.rng.randrange(2)) :]
        return self.states[-1] if self.states else None

    def answer(self, kind, *arguments):
        if kind == "number":
            self.boundaries += 1
            return self.boundaries
        if kind == "saved":
            self.states.append(State(*arguments, self.tree(), self.rng.random() < 0.3))
            return self.states[-1].is_checkpoint
        if kind == "named":
            paths = {os.path.relpath(path) for path, why in arguments[0].items() if why}
            for named in (self.named, *(one.named for one in (*self.states, *self.abandoned))):
                named |= paths
        elif kind == "resumed":
            self.is_rewind = False
            self.judge_resume(self.states[-1])
        else:
            self.let_act(0.08, is_running=True)
            self.foreign = None
        return None

    def run(self):
        for life in range(LIVES):
            if life == LIVES - 1 or self.rng.random() < 0.6:
                Path("filler").unlink(missing_ok=True)
            if life == LIVES - 1:
                self.neighbours = [one for one in self.neighbours if one != self.fill]
            state = self.choose_state()
            kept = {one.mark.segment for one in (*self.states, *self.abandoned) if one.is_checkpoint}
            ours, theirs = Pipe()
            pid = fork(live, self.seed, life, state, self.is_rewind, kept, theirs)
            theirs.close()
            if (status := self.attend(pid, ours)) == 0:
                return self.judge_end()
            assert status in (KILLED, STOPPED, *[FAILED] * self.was_full), f"the job has ended with {status}"
            if self.foreign is None:  # else the next life has to restore what this one has found
                self.let_act(0.6, is_running=False)
                self.foreign = self.foreign_rows()
        raise AssertionError("the job has not finished")

    def attend(self, pid, pipe):
        try:
            with suppress(EOFError), pipe:
                while pipe.poll(LIMIT_S):
                    pipe.send(self.answer(*pipe.recv()))
                raise AssertionError("the job hangs")
        except AssertionError:
            os.kill(pid, 9), status_of(pid)
            raise
        return status_of(pid)

    def judge_resume(self, state):
        now = self.tree()
        lost = self.foreign - self.foreign_rows()
        assert not lost, f"law 1: the undo has taken away {lost}"
        self.judge_lines(now)
        if "settings" not in self.touched:
            assert "settings" in now, "law 2: a replaced file is gone"
        for path in now.keys() | state.tree.keys():
            old, new = state.tree.get(path), now.get(path)
            is_added_to = None not in (old, new) and FOREIGN.sub(b"", new) == FOREIGN.sub(b"", old)
            is_marker = not old and not new  # a new empty file stays
            # A file that was named once may not be followed any more: it is shared, or the disk had no room for that.
            is_given_up = path in self.named and (path in self.touched or self.was_full)
            is_of_others = path.startswith(("moved.", "theirs/")) or (old and OLDER in old and path in self.touched)
            if old != new and not (is_added_to or is_marker or is_given_up or is_of_others):
                is_named = path in state.named or os.path.dirname(path) in state.named
                assert is_named, f"law 3: {path!r} is not as at step {state.step}, and is not named"

    def judge_lines(self, now):
        for path in OF_LINES:
            content = FOREIGN.sub(b"", now.get(path, b""))
            is_whole = re.fullmatch(rb"(step \d+\n)*", content) or (self.was_full and b"\0" not in content)
            assert is_whole, f"law 2: {path} has lines that nobody has written"

    def judge_end(self):
        now = self.tree()
        self.judge_lines(now)
        assert self.theirs.items() <= now.items(), "law 2: files of the second job are gone"
        if self.has_rewound or self.was_full:
            return
        lines = b"".join(b"step %d\n" % number for number in range(STEPS))
        for path in {"private", *OF_LINES} - self.touched:
            assert now[path] == lines, f"{path} is nobody else's, and has not gone back"
        assert "private" not in self.named, "law 3: a false alarm"
        frames = {path for state in self.states for path in state.tree if path.startswith("frames/")}
        assert frames - self.touched <= now.keys(), "law 2: a frame of an earlier step is lost"
        assert not list(self.root.glob(f"{HOME}/of-*/*")), "the journal is left behind"


def judge(seed, home, has_disk):
    home.mkdir()
    if has_disk:
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "tmpfs", home], check=True)
    os.chdir(home)
    try:
        Model(seed, has_disk).run()
    except AssertionError as error:
        print(seed, error, flush=True)
    os.chdir(home.parent)
    if has_disk:
        subprocess.run(["umount", "-l", home], check=True)


if __name__ == "__main__":
    trimming.WORK_PER_COST = 0
    gc.freeze()  # each life looks through all objects for open files
    first, last, *has_disk = sys.argv[1:]
    for seed in range(int(first), int(last)):
        judge(seed, Path(os.environ["TMPDIR"], str(seed)).resolve(), bool(has_disk))
