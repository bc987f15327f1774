"""Programs in the style of the demos of libraries are killed, and stopped, and end as they do without taskgraph."""

from __future__ import annotations

import importlib.util
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from taskgraph.testing import mpirun
from tests.helpers.scripts import run, stopped_and_resumed, write
from tests.libraries.contents import contents_of

EXAMPLES = Path(__file__).parents[2] / "examples" / "steps"
PROGRAMS = Path(__file__).parent / "programs"
ENV = {
    "KERAS_BACKEND": "torch",
    "GLOO_SOCKET_IFNAME": "lo",
    "MASTER_ADDR": "127.0.0.1",
    "OMP_NUM_THREADS": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_HUB_OFFLINE": "1",
}
# Goes before a program: in the first run it gets the signal of a time limit in step 9. The job stops a little later,
# so the remaining steps are slowed down. Otherwise a quick program could reach its end first.
STOPPING = """\
import os, signal
from time import sleep
from taskgraph import trace

def stop(point, what):
    if point == "step" and what[0] >= 9 and "JOB_STOPS" in os.environ:
        if what[0] == 9:
            os.kill(os.getpid(), signal.SIGUSR1)
        sleep(0.1)

trace.hook = stop
"""


class Case(NamedTuple):
    ranks: int = 1
    has_torch: bool = False


CASES = {
    "ase_dynamics": Case(),
    "dedalus_shear": Case(2),
    "devito_waves": Case(),
    "dolfinx_heat": Case(2),
    "emcee_sampler": Case(),
    "fipy_diffusion": Case(),
    "ignite_engine": Case(),
    "keras_epochs": Case(),
    "keras_fit": Case(),
    "keras_gan": Case(),
    "lightning_stream": Case(),
    "lightning_trainer": Case(2, has_torch=True),
    "meep_waveguide": Case(2),
    "neuron_cell": Case(),
    "openmm_context": Case(),
    "openmm_simulation": Case(),
    "rebound_planets": Case(),
    "skorch_epochs": Case(),
    "stable_baselines3_dqn": Case(),
    "stable_baselines3_ppo": Case(),
    "transformers_trainer": Case(2, has_torch=True),
}


def need(package):
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"{package} is missing: make libraries-test")


def without_taskgraph(text):
    return re.sub(r"(?m)^.*# added\n", "", text).replace("tg.steps(", "range(")


def script_in(folder, text):
    folder.mkdir()
    (folder / "script.py").write_text(text)
    (folder / "dedalus.cfg").write_text("[transforms-fftw]\nPLANNING_RIGOR = estimate\n")
    return folder / "script.py"


def run_plainly(script, case):
    launcher = ["mpirun", "-n", str(case.ranks), sys.executable] if case.ranks > 1 else [sys.executable]
    if case.has_torch:
        launcher = [
            sys.executable,
            "-m",
            "torch.distributed.run",
            "--standalone",
            "--local-addr=127.0.0.1",
            f"--nproc-per-node={case.ranks}",
        ]
    environ = mpirun.environment(os.environ, script.parent.parent) | ENV
    done = subprocess.run(
        [*launcher, script.name], cwd=script.parent, env=environ, capture_output=True, text=True, timeout=300
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def result_in(stdout):
    [result] = re.findall("RESULT .*", stdout)
    return result


def words_of(done):
    """The progress bar of Lightning moves our lines to stdout, and wraps them."""
    return " ".join((done.stderr + done.stdout).split())


def assert_kept_work(done):
    assert done.status == 0, done
    assert "NOT PROTECTED" not in words_of(done), done
    assert int(re.findall(r"goes on at step (\d+)", words_of(done))[-1]) > 0, done


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", CASES)
def test_a_program_ends_as_without_taskgraph(tmp_path, name):
    case, text = CASES[name], (PROGRAMS / f"{name}.py").read_text()
    need(name.rpartition("_")[0])
    plain = script_in(tmp_path / "plain", without_taskgraph(text))
    expected = result_in(run_plainly(plain, case)), contents_of(plain.parent)
    env = ENV | {"TMPDIR": str(tmp_path)}  # libraries leave their caches there
    options = {"ranks": case.ranks, "flags": ["--torch"] * case.has_torch, "env": env, "checkpoint_every": 5}

    killed = script_in(tmp_path / "killed", text)
    # The trainers have the steps 14 to 20 in one epoch. The second kill shows that the resumed job is saved.
    faults = f"kill rank={case.ranks - 1} step=17; kill rank=0 step=20"
    done = run(killed, checkpoint=tmp_path / "first", faults=faults, **options)
    assert_kept_work(done)
    said = words_of(done)
    assert re.findall(r"goes on at step (\d+)", said)[1:] == ["20"], done
    assert re.search("taskgraph: (not )?verified", said), done
    assert not re.search("cannot be saved now|are not rolled back", said), done
    verdicts = "taskgraph: (?:.*was repeated|.*verified|the repeated|on rank).*"
    print(*re.findall(verdicts, done.stderr + done.stdout), sep="\n")
    assert (result_in(done.stdout), contents_of(killed.parent)) == expected

    stopped = script_in(tmp_path / "stopped", STOPPING + text)
    first = run(stopped, checkpoint=tmp_path / "second", **options | {"env": env | {"JOB_STOPS": ""}})
    assert first.status == 75, first
    done = run(stopped, checkpoint=tmp_path / "second", **options)
    assert_kept_work(done)
    assert (result_in(done.stdout), contents_of(stopped.parent)) == expected


def test_the_registries_of_transformers_are_not_searched(tmp_path):
    need("transformers")
    text = """import sys, taskgraph as tg
from transformers import CONFIG_MAPPING
for step in tg.steps(2):
    config = CONFIG_MAPPING["gpt2"]()
print("transformers.models.llama.configuration_llama" in sys.modules)
"""
    assert run(script_in(tmp_path / "job", text), ranks=None, env={"TMPDIR": str(tmp_path)}).stdout == "False\n"


def test_openmm_says_that_a_barostat_takes_another_way(tmp_path):
    need("openmm")
    text = (PROGRAMS / "openmm_simulation.py").read_text()
    text = text.replace("integrator = ", "system.addForce(mm.MonteCarloBarostat(1, 100))\nintegrator = ")
    options = {"checkpoint": "saved", "checkpoint_every": 5, "faults": "kill rank=0 step=19"}
    done = run(script_in(tmp_path / "job", text), ranks=1, **options)
    assert_kept_work(done)
    assert "lacks the counters of its barostat" in done.stderr


def test_a_repeated_step_finds_the_coefficient_that_fipy_lets_lag_behind(tmp_path):
    need("fipy")
    text = (PROGRAMS / "fipy_diffusion.py").read_text().replace("constrain(time", "constrain(1 + time")
    text = text.replace("range(2)", "range(1)")
    plain = run_plainly(script_in(tmp_path / "plain", without_taskgraph(text)), Case())
    options = {"checkpoint": "saved", "checkpoint_every": 5, "faults": "kill rank=0 step=17", "env": ENV}
    done = run(script_in(tmp_path / "job", text), ranks=1, strict=0, **options)
    assert result_in(done.stdout) != result_in(plain)
    assert "NOT PROTECTED: step 15 was repeated and gave different values for phi.value" in done.stderr


def test_lammps_is_not_protected(tmp_path):
    need("lammps")
    done = run(script_in(tmp_path / "job", (PROGRAMS / "lammps_melt.py").read_text()), env=ENV, strict=0)
    assert done.status == 0, done
    assert "NOT PROTECTED: the instance of LAMMPS" in done.stderr
    assert "tg.register" not in done.stderr  # `write_restart` would change a run with "pre no"


@pytest.mark.timeout(900)
@pytest.mark.parametrize(("name", "package", "steps"), [("water", "openmm", 40), ("trainer", "transformers", 8)])
def test_an_example_prints_the_same_after_a_kill(tmp_path, name, package, steps):
    need(package)
    ranks, env = 1 + (name == "trainer"), ENV | {"HF_HUB_OFFLINE": "0", "TMPDIR": str(tmp_path)}
    options = {"ranks": ranks, "flags": ["--torch"] * (ranks - 1), "env": env}
    text = (EXAMPLES / f"{name}.py").read_text()
    plain = run(script_in(tmp_path / "plain", text), steps, **options)
    faults = f"kill rank=0 step={steps - 1}"
    done = run(
        script_in(tmp_path / "killed", text), steps, checkpoint="saved", checkpoint_every=5, faults=faults, **options
    )
    assert_kept_work(done)
    assert re.findall("(?m)^(?:energy|mean loss) .*", done.stdout) == [plain.stdout.splitlines()[-1]]


def test_a_lock_of_filelock_that_a_step_has_used_does_not_keep_a_trainer_from_being_saved(tmp_path):
    need("filelock")
    source = """
        import filelock
        class Metric:
            locks, total = None, 0
        metric = Metric()
        for step in tg.steps(6):
            metric.locks = [filelock.FileLock("metric.lock")]
            with metric.locks[0]:
                metric.total += step
            stop_at(3, step)
        say(metric.total)
    """
    assert stopped_and_resumed(write(tmp_path, source), strict=1)[1].stdout == "15\n"


MESA = """
    import mesa
    class Cell(mesa.Agent):
        def step(self):
            if self.random.random() < 0.2:
                Cell(self.model)
    model = mesa.Model(seed=1)
    Cell.create_agents(model, 10)
    PASTED
    for step in tg.steps(8):
        model.agents.shuffle_do("step")
        stop_at(4, step)
    say([agent.unique_id for agent in model.agents])
"""


def test_the_counter_of_ids_of_mesa_is_named_and_the_offered_line_saves_it(tmp_path):
    need("mesa")
    plain = run(write(tmp_path / "plain", MESA.replace("PASTED", "")), ranks=None, strict=0)
    assert set(re.findall(r"NOT PROTECTED: (\S+)", plain.stderr)) == {"mesa.agent.Agent._ids"}, plain
    [line] = re.findall(r"tg\.register_global.*", plain.stderr)
    assert stopped_and_resumed(write(tmp_path, MESA.replace("PASTED", line)), strict=1)[1].stdout == plain.stdout


def test_the_pickle_of_skorch_is_found_to_be_inexact_without_its_adapter(tmp_path):
    need("skorch")
    text = (PROGRAMS / "skorch_epochs.py").read_text()
    text = text.replace("net = ", 'tg.adapters.declare("skorch.net.NeuralNet")\nnet = ')
    done = run(script_in(tmp_path / "job", text), ranks=None, env=ENV | {"TMPDIR": str(tmp_path)})
    assert re.search(r"NOT PROTECTED: net is an object of class skorch\S+ whose pickle gives an inexact", done.stderr)


@pytest.mark.parametrize(
    ("name", "top", "cls"),
    [("meep_waveguide", "sim", "meep.simulation.Simulation"), ("neuron_cell", "h", "hoc.HocObject")],
)
def test_a_simulator_without_its_recipe_is_offered_its_restart_files_first(tmp_path, name, top, cls):
    need(name.rpartition("_")[0])
    text = re.sub(r"(?m)^tg\.register.*\n", "", (PROGRAMS / f"{name}.py").read_text())
    said = run(script_in(tmp_path / "job", text), ranks=None, env=ENV).stderr
    assert f"{top} is an object of class {cls} " in said
    assert re.findall(r"(?m)^ +(tg\.register.*?)=", said)[0] == f'tg.register("{cls}", write'
