"""Resume jobs whose code before and between the loops destroys files, and print each seed with which a byte is lost.

repeated_code.py FIRST LAST

The files are the job's, its children's and a user's. Each consists of lines of 32 bytes that say who has written them,
so this process, the model, can follow each byte. Each life of the job is a forked process in the place of a rank.
"""

import dataclasses
import gc
import os
import random
import shutil
import subprocess
import sys
from contextlib import suppress
from multiprocessing import Pipe
from pathlib import Path

from file_laws import KILLED, LIMIT_S, begin, boundary, fork, meet, status_of
from random_files import IS_PRELOADED, tree

from taskgraph import trace
from taskgraph.loops.outputs import report, trimming
from taskgraph.notices import say
from taskgraph.state.outputs.scope import HOME

BETWEEN, STEPS, LIVES, WIDTH = 5, 12, 6, 32
DIRECTORIES = "out", "out/deep", "frames"


def text(label, lines=1):
    return b"".join(f"{label} {at}".ljust(WIDTH - 1).encode() + b"\n" for at in range(lines))


def lines_of(content):
    return {content[at : at + WIDTH] for at in range(0, len(content), WIDTH)}


def shell(command):
    subprocess.run(command, shell=True, check=False, stderr=subprocess.DEVNULL)


# ---- destructive code: each function gets a directory, and a text that differs from launch to launch ----


def remove_tree(directory, launch):
    shutil.rmtree(directory, ignore_errors=True)


def empty(directory, launch):
    for path in list(Path(directory).iterdir()):
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def back_up(directory, launch):
    shutil.rmtree(f"{directory}.bak", ignore_errors=True)
    os.rename(directory, f"{directory}.bak")


def archive(directory, launch):
    os.rename(directory, f"{directory}.{launch}")


def remove_stop(directory, launch):
    for path in ("STOP", "control/STOP"):
        Path(path).unlink(missing_ok=True)


def write_address(directory, launch):
    Path(directory, "address").write_bytes(text(f"address {launch}"))


def replace_settings(directory, launch):
    Path("settings.new").write_bytes(text("settings", 2) + text(f"settings {launch}"))
    os.replace("settings.new", "settings")


def write_mesh(directory, launch):
    Path("mesh").write_bytes(text("mesh", 33000 if directory == "frames" else 200))


def rotate(directory, launch):
    for old, new in (("log.1", "log.2"), ("log", "log.1")):
        with suppress(FileNotFoundError):
            os.replace(old, new)


def copy_log(directory, launch):
    shutil.copy("log", "log.copy")


def patch_table(directory, launch):
    with open("table", "r+b") as file:
        file.seek(WIDTH * 130)
        file.write(text(f"patch {launch}"))


def remove_some(directory, launch):
    for path in [*Path().glob("note*"), *Path().glob("picture*")]:
        path.unlink()


OF_SINGLE_FILES = [remove_stop, replace_settings, write_mesh, rotate, copy_log, patch_table, remove_some]
DESTRUCTIVE = [remove_tree, empty, back_up, archive, write_address, write_address, *OF_SINGLE_FILES]
if IS_PRELOADED:
    DESTRUCTIVE += [
        lambda directory, _: shell(f"rm -rf {directory}"),
        lambda directory, _: shell(f"rm -rf {directory}/*"),
    ]


def code_of(seed, place):
    rng = random.Random(f"{seed} {place}")
    return [(rng.choice(DESTRUCTIVE), rng.choice(DIRECTORIES)) for _ in range(rng.randrange(place == "before", 5))]


def run_code(seed, place, life, die):
    for at, (function, directory) in enumerate(code_of(seed, place)):
        with suppress(FileNotFoundError):
            function(directory, f"{place[2]}{at}-{life}")
        for one in DIRECTORIES:
            os.makedirs(one, exist_ok=True)
        die()


def step(seed, number, life, held):
    rng = random.Random(f"{seed} {number}")
    held.write(text(f"held {number} {life}"))
    with open("log", "ab") as log:
        log.write(text(f"log {number} {life}"))
    Path(rng.choice(DIRECTORIES), f"own{number}").write_bytes(text(f"own {number} {life}", rng.choice([1, 300])))
    if rng.random() < 0.5:
        line = text(f"child {number} {life}").decode()
        shell(f"printf '{line}' > {rng.choice([*DIRECTORIES, '.'])}/picture{number}")


def live(seed, life, state, is_edited, model):
    fate = random.Random(f"{seed} life {life}")

    def die(chance):
        if life < LIVES - 1 and fate.random() < chance:
            os._exit(KILLED)

    def ask(*request):
        model.send(request)
        assert model.poll(LIMIT_S)
        return model.recv()

    def before():
        run_code(seed, "before", life, lambda: die(0.05 * (state is not None)))
        return open("held", "wb", buffering=0)

    report.listed = lambda paths: str(ask("named", list(paths)))
    trimming.Trimmer._of_checkpoints = lambda self: set()
    trace.hook = lambda point, subject: die(0.01)
    files, held = begin("a", [], before, resumes=state is not None, attempt=life)
    first = 0 if state is None else state.step
    if state is not None:
        if first >= BETWEEN:
            run_code(seed, "between", life, lambda: die(0.05))
        say(*files.restore(state.mark, state.contents, meet, is_edited=is_edited))
        ask("resumed", life, is_edited)
    for number in range(first, STEPS):
        files.note_progress((0, number), (0, number + 1))
        if number == BETWEEN > first:
            run_code(seed, "between", life, lambda: None)
        if (state is None and number == 0) or (number > first and fate.random() < 0.4):
            ask("saved", number, *boundary(files, ask("number")))
        step(seed, number, life, held)
        die(0.25)
    held.close()
    boundary(files, ask("number"))
    files.conclude()
    files.finish()


@dataclasses.dataclass
class State:
    step: int
    mark: object
    contents: dict
    tree: dict


class Model:
    def __init__(self, seed):
        self.seed, self.rng, self.root = seed, random.Random(f"{seed} model"), Path.cwd()
        self.state, self.boundaries, self.notes = None, 0, 0
        self.found, self.owed, self.named = None, set(), set()
        self.has_lost_journal = self.was_cut_off = False
        for directory in (*DIRECTORIES, "out.bak", "control"):
            os.makedirs(directory, exist_ok=True)
        Path("table").write_bytes(text("table", 300))
        for _ in range(4):
            self.let_user_act()

    def tree(self):
        return {path: content for path, content in tree(self.root).items() if content is not True}

    def undone(self):
        return [path.read_bytes() for path in self.root.glob(f"{HOME}/undone/**/*") if path.is_file()]

    def let_user_act(self):
        self.notes += 1
        directory = self.rng.choice([*DIRECTORIES, "out.bak", ".", "control"])
        name = (
            "STOP" if directory == "control" or (directory == "." and self.rng.random() < 0.5) else f"note{self.notes}"
        )
        with suppress(FileNotFoundError):
            Path(directory, name).write_bytes(text(f"user {self.notes}", self.rng.choice([1, 200])))

    def run(self):
        for life in range(LIVES):
            if life and self.found is None:  # else the last life has not reached its loop
                for _ in range(self.rng.randrange(3)):
                    self.let_user_act()
                if self.rng.random() < 0.12:
                    shutil.rmtree(HOME, ignore_errors=True)
                    self.has_lost_journal = True
                self.found, self.owed, self.named, self.was_cut_off = self.tree(), set(), set(), False
            else:
                self.was_cut_off = True
            self.owed = self.owed.union(*map(lines_of, [*self.tree().values(), *self.undone()]))
            ours, theirs = Pipe()
            pid = fork(live, self.seed, life, self.state, self.rng.random() < 0.15, theirs)
            theirs.close()
            if (status := self.attend(pid, ours)) == 0:
                return
            assert status == KILLED, f"the job has ended with {status}"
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

    def answer(self, kind, *arguments):
        if kind == "number":
            self.boundaries += 1
            return self.boundaries
        if kind == "saved":
            self.state = State(*arguments, self.tree())
        elif kind == "named":
            self.named |= {os.path.relpath(path) for path in arguments[0]}
        else:
            self.judge(*arguments)
            self.found = None
        return None

    def judge(self, life, is_edited):
        now = self.tree()
        in_place = set().union(*map(lines_of, now.values()))
        lost = self.owed - in_place.union(*map(lines_of, self.undone()))
        assert not lost, f"{len(lost)} lines are destroyed, such as {min(lost)}"
        code = code_of(self.seed, "before") + code_of(self.seed, "between") * (self.state.step >= BETWEEN)
        functions = {function for function, _ in code}
        if remove_stop in functions:
            assert not now.keys() & {"STOP", "control/STOP"}, "a STOP that the script has removed is back"
        if code_of(self.seed, "before")[-1][0] is write_address and len(code) == len(code_of(self.seed, "before")):
            address = f"{code[-1][1]}/address"
            is_of_steps = any(one not in OF_SINGLE_FILES for one, _ in code_of(self.seed, "between"))
            assert is_of_steps or b"-%d " % life in now[address], "an address that was just written is replaced"
        for path, content in self.found.items():
            is_as_saved = self.state.tree.get(path) == content
            if os.path.basename(path).startswith(("note", "STOP")) or is_as_saved:
                self.judge_file(path, content, now, in_place)
        if not self.has_lost_journal:
            assert now["held"] == self.state.tree["held"], "a file of the job is not back"

    def judge_file(self, path, content, now, in_place):
        """Judge a file that no undone step has written."""
        directory, name = os.path.split(path)
        if not (lines_of(content) <= in_place or self.was_cut_off):
            assert any(os.path.basename(one).startswith(name[:3]) for one in self.named), f"{path} is not named"
        is_as_saved = self.state.tree.get(path) == content
        if name.startswith("own") and is_as_saved and not self.has_lost_journal:
            assert now.get(path) == content, f"{path} is the job's own, and is not back"
        # The only file of a directory counts as a single one.
        siblings = sum(os.path.dirname(one) == directory for one in self.found)
        if name.startswith(("own", "note", "picture")) and directory and is_as_saved and siblings > 1:
            assert now.get(path) == content, f"{path} lay in a directory that went as a whole, and is not back"


if __name__ == "__main__":
    trimming.WORK_PER_COST = 0
    gc.freeze()  # each life looks through all objects for open files
    for seed in range(int(sys.argv[1]), int(sys.argv[2])):
        (home := Path(os.environ["TMPDIR"], str(seed)).resolve()).mkdir()
        os.chdir(home)
        try:
            Model(seed).run()
        except AssertionError as error:
            print(seed, error, flush=True)
        else:
            shutil.rmtree(home)
