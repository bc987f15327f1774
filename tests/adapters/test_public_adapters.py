"""`taskgraph.adapters`, as the author of a library would use it."""

import pytest

import taskgraph as tg
from tests.helpers.scripts import run, stopped_and_resumed, survives, write


@pytest.mark.soak
def test_a_declared_handle_is_made_again_and_a_declared_copy_replaces_a_lossy_pickle(tmp_path):
    source = """
        import select
        class Lossy:
            def __init__(self, value): self.value = value
            def __reduce__(self): return Lossy, (round(self.value),)
        tg.adapters.declare("select.poll", handle=True)
        tg.adapters.declare("__main__.Lossy", reduce=lambda obj: (Lossy, (obj.value,)))
        poll, last = select.poll(), Lossy(0)
        for step in tg.steps(6):
            stop_at(3, step)
            last = Lossy(last.value + 0.3 + len(poll.poll(0)))
        say(round(last.value, 6))
    """
    assert stopped_and_resumed(write(tmp_path, source), strict=1)[1].stdout == "1.8\n"


@pytest.mark.soak
def test_a_declared_kind_restores_an_object_in_place_and_keeps_what_it_shares(tmp_path):
    source = """
        class Mesh:
            def __init__(self, points): self.points, self.moves, self.poll = points, 0, __import__("select").poll()
        class MeshKind(tg.adapters.Kind):
            levels = 1
            def parts(self, mesh): return [(".points", mesh.points)]
            def content(self, mesh): return mesh.points, mesh.moves
            def fill(self, mesh, content): mesh.points, mesh.moves = content
        tg.adapters.declare("__main__.Mesh", kind=MeshKind())
        points = np.zeros(3)
        mesh = Mesh(points)
        for step in tg.steps(6):
            stop_at(3, step)
            mesh.points += 1
            mesh.moves += 2
        say(points.sum(), mesh.moves, mesh.points is points)
    """
    assert stopped_and_resumed(write(tmp_path, source), strict=1)[1].stdout == "18.0 12 True\n"


@pytest.mark.soak
def test_the_file_of_a_library_with_a_buffer_goes_back(tmp_path):
    source = """
        class Writer:
            def __init__(self, path):
                self.path, self.lines = os.path.abspath(path), []
                open(path, "w").close()
            def flush(self):
                with open(self.path, "a") as file:
                    file.writelines(self.lines)
                self.lines.clear()
        tg.adapters.declare("__main__.Writer", handle=True)
        tg.adapters.register_files(
            lambda: [tg.adapters.OpenFile(one.path, one.flush) for one in tg.adapters.instances_of(Writer)]
        )
        writer = Writer("lines.txt")
        for step in tg.steps(6):
            writer.lines.append(f"{step}\\n")
            if step == 3:
                writer.flush()
                die_once(rank=0)
        writer.flush()
        say("done")
    """
    survives(tmp_path, source, "step 3", ranks=1)


def test_an_adapter_says_what_it_cannot_do(tmp_path):
    source = """
        tg.adapters.when_steps_begin(lambda: tg.adapters.not_protected("the mesh", "on a server", "Copy it"))
        for step in tg.steps(2):
            pass
    """
    assert "NOT PROTECTED: the mesh is on a server. Copy it" in run(write(tmp_path, source), ranks=None).stderr


@pytest.mark.parametrize(
    ("classes", "options", "text"),
    [
        (dict, {"handle": True}, "pass the class"),
        ("a.B", {"handle": True, "constant": True}, "handle=True or constant=True, not both"),
        ("a.B", {"reduce": tuple, "reduce_state": tuple}, "reduce= or reduce_state=, not both"),
        ("a.B", {"kind": tg.adapters.Kind}, "must be an instance of a subclass of Kind"),
    ],
)
def test_a_wrong_declaration_is_refused(classes, options, text):
    with pytest.raises(tg.UsageError, match=text):
        tg.adapters.declare(classes, **options)


@pytest.mark.parametrize("name", ["not_imported.solve", "os.path.jion"])
def test_a_function_that_cannot_be_found_is_not_replaced_in_silence(name):
    with pytest.raises(tg.UsageError, match="import its module first, or correct the name"):
        tg.adapters.replace_function(name, lambda original: original)
