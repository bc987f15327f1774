"""`tg.steps` with real libraries. `make libraries-test` installs all of them."""

from __future__ import annotations

import difflib
import importlib.util
import re
from pathlib import Path

import pytest

import taskgraph as tg
from tests.helpers.scripts import files_in, run, run_plain, stopped_and_resumed, survives, write

EXAMPLES = Path(__file__).parents[2] / "examples" / "steps"


def needs(*modules):
    missing = [module for module in modules if importlib.util.find_spec(module) is None]
    return pytest.mark.skipif(bool(missing), reason=f"{missing} is not installed: make libraries-test")


@pytest.mark.soak
@pytest.mark.parametrize(
    ("name", "arguments", "flags", "step"),
    [
        ("tube", [EXAMPLES / "tube.toml"], [], 1500),
        pytest.param("diffusion", [], [], 250, marks=needs("petsc4py")),
        pytest.param("ddp", [], ["--torch"], 4, marks=[needs("torch"), pytest.mark.soak]),
    ],
    ids=["tube", "diffusion", "ddp"],
)
def test_an_example_survives_with_the_result_of_its_original(tmp_path, name, arguments, flags, step):
    original, example = EXAMPLES / "original" / f"{name}.py", EXAMPLES / f"{name}.py"
    changes = difflib.ndiff(original.read_text().splitlines(), example.read_text().splitlines())
    assert all(re.match(r"\+ ($|Usage|import taskgraph|.* in tg\.steps\()", one) for one in changes if one[0] == "+")
    for folder in ("plain", "protected"):
        (tmp_path / folder).mkdir()
    options = {"flags": flags, "env": {"TMPDIR": str(tmp_path)}}  # workers that are killed leave a directory
    plain = run_plain(original, *arguments, cwd=tmp_path / "plain", **options)
    done = run(example, *arguments, cwd=tmp_path / "protected", faults=f"kill rank=1 step={step}", **options)
    assert "goes on at " in done.stderr, done
    assert "NOT PROTECTED" not in done.stderr, done
    assert (done.status, done.stdout) == (0, plain.stdout), done
    assert files_in(tmp_path / "protected") == files_in(tmp_path / "plain")


@needs("torch")
@pytest.mark.soak
def test_ddp_goes_on_within_an_epoch_of_a_loader_with_workers(tmp_path):
    source = """
        import multiprocessing, torch, torch.distributed as dist
        multiprocessing.set_start_method("fork")  # the script has no guard for its main code

        class Noisy(torch.utils.data.Dataset):
            def __len__(self):
                return 12
            def __getitem__(self, at):
                return torch.randn(4) + at

        dist.init_process_group("gloo")
        group = dist.new_group([0, 1])
        torch.manual_seed(dist.get_rank())
        layers = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Dropout())
        model = torch.nn.parallel.DistributedDataParallel(layers)
        optimizer = torch.optim.Adam(model.parameters())
        loader = torch.utils.data.DataLoader(Noisy(), batch_size=3, shuffle=True, num_workers=2)
        for epoch in tg.steps(3):
            for at, batch in tg.steps(enumerate(loader)):
                optimizer.zero_grad()
                (model(batch) - 1).square().sum().backward()
                optimizer.step()
                dist.barrier(group)
                if (epoch, at) == (1, 2):
                    die_once()
        say([one.tolist() for one in model.state_dict().values()])
        dist.destroy_process_group()
    """
    env = {"TMPDIR": str(tmp_path)}  # workers that are killed leave a directory
    survives(tmp_path, source, "epoch 1, batch 2", flags=["--torch"], env=env)


@pytest.mark.soak
@needs("torch", "tensorboard")
def test_tensorboard_has_each_point_once(tmp_path):
    source = """
        from torch.utils.tensorboard import SummaryWriter
        from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

        writer = SummaryWriter("runs") if comm.rank == 0 else None
        for step in tg.steps(8):
            if writer:
                writer.add_scalar("loss", step / 2, step)
                writer.flush()
            comm.Barrier()
            if step == 5:
                die_once()
        if writer:
            writer.close()
            say([one.step for one in EventAccumulator("runs", purge_orphaned_data=False).Reload().Scalars("loss")])
    """
    survives(tmp_path, source, "step 5")


@needs("jax")
def test_jax_keeps_its_keys(tmp_path):
    source = """
        import jax

        @jax.jit
        def move(weights, key):
            return {"w": weights["w"] * 0.9 + jax.random.normal(key, (3,))}

        key, weights = jax.random.key(comm.rank), {"w": jax.numpy.zeros(3)}
        for step in tg.steps(8):
            key, part = jax.random.split(key)
            weights = jax.tree.map(lambda one: comm.allreduce(one), move(weights, part))
            if step == 5:
                die_once()
        say(weights["w"].tolist())
    """
    survives(tmp_path, source, "step 5", env={"JAX_PLATFORMS": "cpu"})


@needs("jax", "torch")
def test_a_tensor_of_bfloat16_is_read_from_a_checkpoint_although_jax_has_such_a_type_too(tmp_path):
    source = """
        import jax, torch

        half = torch.zeros(2, dtype=torch.bfloat16)
        for step in tg.steps(3):
            half += 0.5
    """
    assert run(write(tmp_path, source), ranks=None, checkpoint="saved").status == 0
    importlib.import_module("torch")  # a reader gets tensors if it has PyTorch
    assert tg.load_checkpoint(tmp_path / "saved")[0]["half"].tolist() == [1.5, 1.5]


@needs("petsc4py")
def test_petsc_keeps_a_matrix_that_the_loop_changes_and_the_clock_of_a_stepper(tmp_path):
    source = """
        from petsc4py import PETSc

        matrix = PETSc.Mat().createAIJ([8, 8], nnz=1)
        for row in range(*matrix.getOwnershipRange()):
            matrix[row, row] = -1.0 - row
        matrix.assemble()
        stepper, u = PETSc.TS().create(), matrix.createVecRight()
        u.set(1.0)
        stepper.setType("euler")
        stepper.setRHSFunction(lambda stepper, time, u, f: matrix.mult(u, f), u.duplicate())
        stepper.setTimeStep(0.01)
        stepper.setMaxTime(100.0)
        stepper.setExactFinalTime(PETSc.TS.ExactFinalTime.STEPOVER)
        for step in tg.steps(8):
            matrix.shift(0.1)
            stepper.setMaxSteps(step + 1)
            stepper.solve(u)
            if step == 5:
                die_once()
        say(u.norm(), stepper.getTime())
    """
    survives(tmp_path, source, "step 5")


@needs("mpi4py_fft")
def test_mpi4py_fft_keeps_its_arrays(tmp_path):
    source = """
        from mpi4py_fft import PFFT, newDistArray

        fft = PFFT(comm, (8, 8, 8), planner_effort="FFTW_ESTIMATE")
        u, spectrum = newDistArray(fft, False), newDistArray(fft, True)
        u[:] = np.random.default_rng(comm.rank).random(u.shape)
        for step in tg.steps(8):
            spectrum = fft.forward(u, spectrum) * 0.9
            u = fft.backward(spectrum, u) + np.sin(u)
            if step == 5:
                die_once()
        say(comm.gather(float(np.sum(u))), u.global_shape)
    """
    survives(tmp_path, source, "step 5")


HDF5 = """
    import h5py

    parallel = {"driver": "mpio", "comm": comm} if h5py.get_config().mpi else {}
    os.makedirs("out", exist_ok=True)
    file = h5py.File("out/all.h5" if parallel else f"out/{comm.rank}.h5", MODE, **parallel)
    rows, x = file.require_dataset("rows", (8, comm.size), float), 1.0
    for step in tg.steps(8):
        rows[step, comm.rank] = x = comm.allreduce(x) + comm.rank
        if step == 5:
            die_once()
    file.flush()
    say(comm.gather(rows[:, comm.rank].tolist()))
    file.close()
"""


@needs("h5py")
def test_a_file_of_h5py_goes_on_if_the_program_asks_whether_it_resumes(tmp_path):
    done = survives(tmp_path, HDF5.replace("MODE", "'a' if tg.resuming() else 'w'"), "step 5")
    assert "stays open" not in done.stderr


@pytest.mark.soak
@needs("h5py")
def test_without_outputs_a_program_that_does_not_ask_is_told(tmp_path):
    done = run(write(tmp_path, HDF5.replace("MODE", "'w'").replace("die_once()", "pass")), outputs=0)
    assert re.search(r"\.h5 stays open across steps.*tg\.resuming", done.stderr), done


REFUSED = {
    "the world": ([], "MPI.COMM_WORLD.Barrier()"),
    "a window": ([], "MPI.Win.Allocate(8, comm=comm)"),
    "Iallreduce": ([], "comm.Iallreduce(np.ones(1), np.ones(1))"),
    "PETSc with comm": (["petsc4py"], "from petsc4py import PETSc; PETSc.Vec().create(comm=comm)"),
    "PETSc by itself": (["petsc4py"], "from petsc4py import PETSc; held = PETSc.Vec().createMPI(4)"),
    "h5py with comm": (["mpi4py_fft"], "import h5py; h5py.File('a', 'w', driver='mpio', comm=comm)"),
    "h5py with the world": (["mpi4py_fft"], "import h5py; held = h5py.File('a', 'w', 'mpio', comm=MPI.COMM_WORLD)"),
    "DDP": (
        ["torch"],
        "import torch; torch.distributed.init_process_group('gloo', 'file://' + os.getcwd() + '/store', rank=0, "
        "world_size=1); held = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))",
    ),
}
"""What has to be installed, and the code before the loop. h5py has MPI where mpi4py-fft is."""


@pytest.mark.soak
@pytest.mark.parametrize("line", [pytest.param(one, marks=needs(*of), id=name) for name, (of, one) in REFUSED.items()])
def test_where_run_refuses_a_communicator_it_names_steps(tmp_path, line):
    source = f"""
        def main(comm):
            held = None
            {line}
            for step in comm.steps(3):
                bool(held)
        tg.run(main, rehearse=1)
    """
    done = run(write(tmp_path, source), ranks=None, env={"TMPDIR": str(tmp_path)})
    assert done.status == 1, done
    assert "write `for step in tg.steps(n)` without tg.run" in done.stderr, done


@pytest.mark.soak
@needs("networkx")
def test_the_first_call_of_an_algorithm_of_networkx_changes_no_state(tmp_path):
    source = """
        import networkx as nx
        graph, history = nx.path_graph(10), []
        for step in tg.steps(8):
            graph.add_edge(step, step + 2)
            history.append((nx.number_connected_components(graph), nx.triangles(graph, step), graph.degree[step]))
            stop_at(4, step)
        say(history)
    """
    plain = run(write(tmp_path / "plain", source), ranks=None, env={"PLAIN": ""})
    assert stopped_and_resumed(write(tmp_path, source), strict=1)[1].stdout == plain.stdout != ""
