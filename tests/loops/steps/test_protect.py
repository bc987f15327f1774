"""A library saves itself into a directory, and marks the steps of its own loop."""

from __future__ import annotations

import pytest

import taskgraph as tg
from tests.helpers.scripts import run, stopped_and_resumed, write

LIBRARY = """
import pickle, select

class Field:
    def __init__(self):
        self.handle, self.sum = select.poll(), 0

class Solver:
    def __init__(self, comm):
        self.comm, self.fields, self.done, self.callbacks = comm, {"u": Field()}, 0, []

    def solve(self, last):
        while self.done < last and self.fields["u"].sum < 1000:
            self.fields["u"].sum += self.comm.rank + self.done
            self.done += 1
            for call in self.callbacks:
                call(self)

    def write_restart(self, path):
        sums = self.comm.gather(self.fields["u"].sum)
        if self.comm.rank == 0:
            path.write_bytes(pickle.dumps((self.done, sums)))

    def read_restart(self, path):
        self.done, sums = pickle.loads(path.read_bytes())
        self.fields["u"].sum = sums[self.comm.rank]
"""
PROGRAM = """
    import flow

    def protect(solver, steps):
        solve = solver.solve

        def protected(last):
            with steps(last - solver.done) as marker:
                if next(marker, None) is not None:
                    solver.callbacks.append(lambda solver: solver.done < last and next(marker))
                    solve(last)
                    solver.callbacks.pop()

        solver.solve = protected

    tg.register(
        flow.Solver,
        write=lambda solver, directory: solver.write_restart(directory / "restart"),
        read=lambda solver, directory: solver.read_restart(directory / "restart"),
        collective=COLLECTIVE,
        covers="flow",
        protect=protect,
    )

    def note(solver):
        seen.append(solver.done)
        stop_at(6, solver.done)
        solver.done == 6 and die_once()

    solver, seen = flow.Solver(comm), []
    u = solver.fields["u"]
    solver.callbacks.append(note)
    tg.protect(solver, strict=True)
    solver.solve(3)
    solver.solve(8)
    say(comm.allgather(u.sum), seen)
"""


def script_in(folder, *, collective):
    (folder / "site-packages").mkdir()
    (folder / "site-packages" / "flow.py").write_text(LIBRARY)
    return write(folder, PROGRAM.replace("COLLECTIVE", str(collective)))


def test_a_stopped_call_of_a_library_makes_only_the_steps_that_remain(tmp_path):
    _, second = stopped_and_resumed(script_in(tmp_path, collective=False), env={"PYTHONPATH": "site-packages"})
    assert second.stdout == "[28] [1, 2, 3, 4, 5, 6, 7, 8]\n", second
    assert "goes on at step 3" in second.stderr


@pytest.mark.soak_except(1)
@pytest.mark.parametrize("options", [{}, {"ranks_per_host": 1}], ids=["one host", "two hosts"])
def test_all_ranks_write_one_file_together_and_each_reads_it(tmp_path, options):
    done = run(script_in(tmp_path, collective=True), env={"PYTHONPATH": "site-packages"}, **options)
    assert (done.status, done.stdout) == (0, "[28, 36] [1, 2, 3, 4, 5, 6, 7, 8]\n"), done
    assert "goes on at step 2" in done.stderr


@pytest.mark.soak
def test_keep_takes_the_view_that_a_property_returns(tmp_path):
    source = """
        import select
        class Function:
            def __init__(self):
                self.handle, self._padded = select.poll(), np.zeros(6)
            data = property(lambda self: self._padded[1:-1])
        u = Function()
        for step in tg.steps(5, keep=[u.data]):
            stop_at(2, step)
            u.data[:] += step
        say(u.data)
    """
    assert stopped_and_resumed(write(tmp_path, source))[1].stdout == "[10. 10. 10. 10.]\n"


@pytest.mark.soak
def test_a_checkpoint_from_before_an_adapter_resumes_without_what_is_scratch_now(tmp_path):
    source = """
        class Topology:
            def __init__(self):
                self.chains = [{"atoms": [1, 2]}]
        if os.path.exists("saved"):
            tg.register(Topology, scratch=True)
        topology, total = Topology(), 0
        for step in tg.steps(5):
            stop_at(2, step)
            total += len(topology.chains)
        say(total)
    """
    assert stopped_and_resumed(write(tmp_path, source))[1].stdout == "5\n"


def test_an_unknown_object_is_refused_with_the_way_to_teach_it():
    with pytest.raises(tg.UsageError, match=r'tg.register\("builtins.dict", protect=protect\)'):
        tg.protect({})


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"write": print}, "read=None is not a function"),
        ({"write": print, "read": print, "save": print}, "cannot be combined with save="),
        ({"protect": lambda solver: None}, r"protect= is called as protect\(obj, steps\)"),
    ],
)
def test_arguments_that_do_not_fit_are_refused(arguments, error):
    with pytest.raises(tg.UsageError, match=error):
        tg.register(type("Solver", (), {}), **arguments)
