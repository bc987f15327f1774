"""Files that stay open in a library or in compiled code come out as without a kill, with nothing declared."""

from __future__ import annotations

import importlib.util
import shutil
import subprocess
from pathlib import Path

import pytest

from taskgraph.launch.preload import LIBRARY
from tests.helpers.scripts import run, twin, write

pytestmark = pytest.mark.skipif(not LIBRARY.exists(), reason="libjournal.so is not built")

PROGRAMS = Path(__file__).parents[2] / "programs"


def needs(*modules):
    missing = [one for one in modules if importlib.util.find_spec(one) is None]
    return pytest.mark.skipif(bool(missing), reason=f"needs {', '.join(missing)}")


def killed_twice(folder, before, step, after, ranks=1, **env):
    """Assert that a script prints the same with deaths in two of its steps as without taskgraph."""
    body = f"{step}\n            comm.Barrier()\n            step in (2, 5) and die_once(step, rank=0)"
    source = f"{before}\n        for step in tg.steps(8):{body}{after}"
    plain = twin(folder / "plain", source, ranks=ranks, env=env)
    done = run(write(folder / "killed", source), ranks=ranks, env=env)
    assert (done.status, done.stdout) == (0, plain.stdout), done
    assert done.stderr.count("at step 5") == 1, done
    assert "NOT PROTECTED" not in done.stderr
    assert not [line for line in done.stderr.splitlines() if "are not rolled back" in line and "a cache" not in line]


def test_compressed_files_a_database_and_a_mapped_array(tmp_path):
    before = """
        import bz2, gzip, lzma, sqlite3
        packed = [module.open(f"log.{module.__name__}", "wt") for module in (gzip, bz2, lzma)]
        os.path.exists("rows.db") and os.remove("rows.db")
        db, logged = sqlite3.connect("rows.db"), sqlite3.connect("logged.db")
        logged.execute("pragma journal_mode = wal")
        for one in (db, logged):
            one.execute("create table if not exists rows (step primary key)")
        cursor, counts = db.cursor(), np.memmap("counts", int, "w+", shape=200_000)"""
    step = """
            for file in packed:
                print(step, "a line that repeats", file=file, flush=step % 2)
            with db, logged:
                cursor.execute("insert into rows values (?)", (step,))
                logged.execute("insert into rows values (?)", (step,))
            counts[: 20_000 * step] += 1"""
    after = """
        for file in (*packed, db, logged):
            file.close()
        say([module.open(f"log.{module.__name__}").read() for module in (gzip, bz2, lzma)])
        for one in map(sqlite3.connect, ("rows.db", "logged.db")):
            say([one.execute(query).fetchall() for query in ("select * from rows", "pragma journal_mode")])
        say(np.fromfile("counts", int)[::10_000])"""
    killed_twice(tmp_path, before, step, after)


@needs("h5py", "netCDF4")
def test_hdf5_and_netcdf(tmp_path):
    before = """
        import h5py, netCDF4
        file, newest = h5py.File("a.h5", "w"), h5py.File("b.h5", "w", libver="latest")
        rows, notes = file.create_dataset("group/rows", (0, 3), float, maxshape=(None, 3)), file["group"].attrs
        alone = h5py.File("c.h5", "w").create_dataset("sums", (3,), int)
        sets = [netCDF4.Dataset(form, "w", format=form) for form in ("NETCDF4", "NETCDF3_CLASSIC")]
        times = [one.createVariable("t", "f8", one.createDimension("t")) for one in sets]"""
    step = """
            rows.resize(len(rows) + 1, 0)
            rows[-1], notes["count"] = step, notes.get("count", 0) + 1
            alone[:] += step
            newest[f"frame{step}"] = np.full(100_000, step)
            for one, variable in zip(sets, times):
                variable[len(variable)] = step
                one.createVariable(f"v{step}", "i4")
            if step % 2:
                file.flush(), newest.flush(), sets[0].sync(), sets[1].sync()"""
    after = """
        say(alone[:])
        for one in (file, newest, *sets):
            one.close()
        with h5py.File("a.h5") as file, h5py.File("b.h5") as newest:
            say(file["group/rows"][:].tolist(), dict(file["group"].attrs), [one[:].sum() for one in newest.values()])
        for one in map(netCDF4.Dataset, ("NETCDF4", "NETCDF3_CLASSIC")):
            say(one["t"][:], list(one.variables))"""
    killed_twice(tmp_path, before, step, after)


@needs("h5py")
@pytest.mark.soak
def test_an_hdf5_file_that_a_step_leaves_open_is_named_with_the_remedy_that_works(tmp_path):
    source = """
        import h5py
        file = None
        for step in tg.steps(4):
            file = file or h5py.File("a.h5", "w")
            file[str(step)] = step
    """
    done = run(write(tmp_path, source), ranks=1)
    assert "NOT PROTECTED: file is an object of class h5py" in done.stderr, done
    assert "Create it before the loop" in done.stderr
    assert "tg.register" not in done.stderr


@needs("h5py")
@pytest.mark.soak
def test_a_parallel_hdf5_file(tmp_path):
    if not importlib.import_module("h5py").get_config().mpi:
        pytest.skip("needs h5py with MPI")
    before = """
        import h5py
        file = h5py.File("all.h5", "w", driver="mpio", comm=comm)
        sums = file.create_dataset("sums", (comm.size, 1000), float)"""
    step = """
            sums[comm.rank] += step
            file.create_dataset(f"frame{step}", (comm.size,), int)[comm.rank] = step + comm.rank"""
    after = """
        file.close()
        with h5py.File("all.h5") as file:
            say({name: one[:].sum() for name, one in file.items()})"""
    killed_twice(tmp_path, before, step, after, ranks=2)


@pytest.mark.soak
@pytest.mark.parametrize("method", ["Write", "Write_ordered"])
def test_a_file_of_mpi_io(tmp_path, method):
    before = """
        file = MPI.File.Open(comm, "all", MPI.MODE_CREATE | MPI.MODE_WRONLY)
        file.Set_size(0)
        file.Seek(comm.rank * 64)"""
    after = """
        file.Close()
        say(np.fromfile("all", int))"""
    killed_twice(tmp_path, before, f"\n            file.{method}(np.array([step + comm.rank]))", after, ranks=2)


@pytest.mark.soak
@pytest.mark.parametrize(("compiler", "source"), [("c++", "writer.cpp"), ("gfortran", "writer.f90")])
def test_the_streams_of_compiled_code(tmp_path, compiler, source):
    if shutil.which(compiler) is None:
        pytest.skip(f"needs {compiler}")
    subprocess.run([compiler, "-shared", "-fPIC", PROGRAMS / source, "-o", "writer.so"], cwd=tmp_path, check=True)
    before = """
        import ctypes, pathlib, zlib
        ctypes.CDLL("../writer.so").open_files()"""
    after = """
        ctypes.CDLL("../writer.so").close_files()
        for path in sorted(pathlib.Path().glob("*.out")):
            say(path, path.stat().st_size, zlib.crc32(path.read_bytes()))"""
    killed_twice(tmp_path, before, "\n            ctypes.CDLL('../writer.so').write_step(step)", after)


@needs("torch", "tensorboard")
@pytest.mark.soak
def test_tensorboard_goes_on_in_a_run_with_a_time_in_its_name(tmp_path):
    before = """
        from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
        from torch.utils.tensorboard import SummaryWriter
        writer = SummaryWriter()"""
    after = """
        writer.close()
        for run in os.scandir("runs"):
            say([one.step for one in EventAccumulator(run.path, purge_orphaned_data=False).Reload().Scalars("loss")])"""
    killed_twice(tmp_path, before, "\n            writer.add_scalar('loss', step, step), writer.flush()", after)


@needs("mlflow", "sqlalchemy", "alembic")
@pytest.mark.soak
@pytest.mark.parametrize("store", ["sqlite:///mlflow.db", "sqlite:///.cache/mlflow.db"], ids=["goes back", "stays"])
def test_mlflow_goes_on_in_its_run(tmp_path, store):
    before = f"""
        import mlflow
        os.makedirs(".cache", exist_ok=True)
        mlflow.set_tracking_uri("{store}")
        run = mlflow.start_run()
        mlflow.log_param("rate", 0.1)"""
    step = """
            mlflow.log_metric("loss", step / 2, step=step), mlflow.log_metrics({"gain": step}, step=step)"""
    after = """
        mlflow.end_run()
        client = mlflow.MlflowClient()
        for one in client.search_runs(["0"]):
            say(one.info.run_id == run.info.run_id, one.info.status, one.data.params)
            say([[it.step for it in client.get_metric_history(one.info.run_id, key)] for key in ("loss", "gain")])"""
    killed_twice(tmp_path, before, step, after, MLFLOW_DISABLE_TELEMETRY="true")


@needs("h5py")
@pytest.mark.soak
def test_without_the_preloaded_library_an_open_hdf5_file_is_a_gap(tmp_path):
    source = """
        import h5py
        from taskgraph.state.registry.gaps import GAPS
        file = h5py.File("results.h5", "w")
        for step in tg.steps(2):
            file[str(step)] = step
        say(*GAPS.values())
    """
    done = run(write(tmp_path, source), ranks=None, checkpoint="saved", strict=0)
    assert "results.h5 is open across steps in a library whose writes are not recorded" in done.stdout, done


@needs("loguru")
@pytest.mark.soak_except(0)
@pytest.mark.parametrize("options", ["", "enqueue=True", "rotation=8"])
def test_a_file_sink_of_loguru_has_each_line_once(tmp_path, options):
    before = f"""
        import glob
        from loguru import logger
        logger.remove(), logger.add("run.log", format="{{message}}", {options})"""
    step = """
            logger = logger.bind(step=step)
            logger.info(step)"""
    after = """
        logger.complete()
        say([open(name).read() for name in sorted(glob.glob("run*.log"))])"""
    killed_twice(tmp_path, before, step, after)
