"""Graphs whose state is large for their hosts, in real jobs. NumPy alone says what the result must be."""

import functools
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
import xxhash

import taskgraph as tg
from taskgraph.testing import mpirun
from tests.helpers.scripts import LIMIT_S, run, twin, write

PROGRAM = Path(__file__).parents[2] / "programs" / "large_graph.py"
MIB, EPOCHS = 20, 8
FLAGS = ["--oversubscribe", "--no-replace"]
ON_DISK = {"snapshots": "disk", "checkpoint": "saved", "checkpoint_every": 3}


@functools.cache
def plain(tasks, mib=MIB, epochs=EPOCHS):
    command = [sys.executable, PROGRAM, "plain", *map(str, (tasks, mib, epochs))]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=LIMIT_S).stdout


def graph(folder, tasks=2, mib=MIB, epochs=EPOCHS, **options):
    return run(PROGRAM, "graph", tasks, mib, epochs, cwd=folder, **{"ranks": tasks, "flags": FLAGS} | options)


def assert_right(done, *arguments):
    assert done.status == 0 and plain(*arguments) in done.stdout, done


def epochs_run(done):
    return list(map(int, re.findall(r"^epoch (\d+)$", done.stdout, re.MULTILINE)))


def memory_of(done):
    """Return the private and the shared memory of each host at the end, in units of a task's state."""
    found = re.findall(r"^memory \d+ (\S+) (\S+)$", done.stdout, re.MULTILINE)
    return [(float(private), float(shared)) for private, shared in found]


@pytest.fixture
def directory():
    with tempfile.TemporaryDirectory(dir="/dev/shm") as path:
        yield path


def with_mount(source, target):
    """Return what runs a command with a mount of its own."""
    if subprocess.run(["unshare", "-rm", "true"], capture_output=True, check=False).returncode:
        pytest.skip("this needs a mount namespace")
    script = f'mount {source} {target} && exec "$@"'
    allows_root = "OMPI_ALLOW_RUN_AS_ROOT=1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1"
    return "unshare", "-rm", "sh", "-c", script, "-", "env", *allows_root


def with_free_memory(folder, mib):
    """Return what runs a command that is told of so much free memory. `tests/cluster` has real limits."""
    told = re.sub(r"MemAvailable:.*", f"MemAvailable: {mib << 10} kB", Path("/proc/meminfo").read_text())
    (folder / "meminfo").write_text(told)
    return with_mount(f"--bind {folder}/meminfo", "/proc/meminfo")


# ---- in memory ----


@pytest.mark.soak_except(0, 2)
@pytest.mark.parametrize(("backups", "every"), [(1, 1), (1, "auto"), (0, 2)])
def test_a_host_keeps_two_snapshots_of_each_task_and_no_other_copy(tmp_path, directory, backups, every):
    options = {"backups": backups, "protect_every": every, "ranks_per_host": 1, "directory": directory}
    done = graph(tmp_path, 2, 64, env={"MEMORY": ""}, **options)
    assert_right(done, 2, 64)
    assert done.stdout.count("init") == 2 and len(memory_of(done)) == 2
    for private, shared in memory_of(done):
        assert private < 1.5 and round(shared, 1) == 2 * (1 + backups), done


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("phase", ["replicate.middle", "replicate.sent", "replicate.filled", "snapshot.middle"])
def test_a_large_graph_survives_a_host_that_is_lost_during_a_copy(tmp_path, phase):
    faults = f"kill-host host=1 epoch=3+ phase={phase}"
    done = graph(tmp_path, 3, backups=1, protect_every=1, ranks_per_host=1, faults=faults, checkpoint="saved")
    assert_right(done, 3)
    assert "1 failure survived" in done.stderr, done


@pytest.mark.soak
def test_a_large_task_that_has_logged_values_is_taken_over(tmp_path):
    done = graph(tmp_path, env={"LOG": ""}, faults="kill rank=1 epoch=5", protect_every=1, log="values.csv")
    assert_right(done, 2)
    assert "1 failure survived" in done.stderr and "launching it again" not in done.stderr, done
    rows = [line.split(",")[:2] for line in (tmp_path / "values.csv").read_text().splitlines()[1:]]
    assert rows == [[str(epoch), str(task)] for epoch in range(EPOCHS) for task in range(2)]


@pytest.mark.soak
def test_a_graph_that_may_not_fit_and_has_no_store_is_warned(tmp_path):
    done = graph(tmp_path, checkpoint="off", within=with_free_memory(tmp_path, 150))
    assert_right(done, 2)
    warning = r"may run out of memory: host \S+ needs 1\d\d MiB of memory \(.*\), and has 9\d MiB\. Set checkpoint="
    assert len(re.findall(warning, done.stderr)) == 1, done


# ---- on disk ----


def test_a_graph_that_does_not_fit_goes_on_disk_and_recovers_in_place(tmp_path, directory):
    options = {"checkpoint": "saved", "checkpoint_every": 3, "faults": "kill rank=1 epoch=5", "directory": directory}
    done = graph(tmp_path, within=with_free_memory(tmp_path, 150), env={"MEMORY": "", "CALLS": "calls"}, **options)
    assert_right(done, 2)
    assert done.stderr.count("snapshots do not fit into memory") == 1, done
    assert "launching it again" not in done.stderr and "undone" not in done.stderr, done
    assert epochs_run(done)[-5:] == [3, 4, 5, 6, 7] and epochs_run(done).count(2) == 1
    assert (done.stdout.count("init 0"), done.stdout.count("init 1")) == (1, 2)
    assert [shared for _, shared in memory_of(done)] == [0, 0]
    assert (tmp_path / "calls").read_text().split() == list(map(str, range(EPOCHS)))
    saved = tg.load_checkpoint(tmp_path / "saved")
    assert (saved.epoch, saved.is_final) == (EPOCHS, True)


WRITERS = [
    f"{who} epoch=5 phase=snapshot.{point}"
    for point in ("listed", "writing nth=3", "written", "complete")
    for who in ("kill-host host=0", "kill rank=1")
    if (point, who) != ("listed", "kill rank=1")
]


@pytest.mark.soak
@pytest.mark.parametrize("fault", WRITERS)
def test_a_writer_may_be_killed_at_every_phase(tmp_path, fault):
    done = graph(tmp_path, 3, ranks_per_host=1, faults=fault, **ON_DISK)
    assert_right(done, 3)
    assert "1 failure survived" in done.stderr and epochs_run(done).count(0) == 1, done


@pytest.mark.soak
@pytest.mark.parametrize(("first", "then"), [("disk", "memory"), ("memory", "disk"), ("disk", "disk")])
def test_a_job_that_was_stopped_resumes_at_either_level(tmp_path, first, then):
    env = {"CALLS": "calls", "PAUSE": "0.2"}
    stopped = graph(tmp_path, epochs=20, env=env | {"STOP": "2"}, snapshots=first, checkpoint="saved")
    assert stopped.status == 75, stopped
    done = graph(tmp_path, epochs=20, env=env, snapshots=then, checkpoint="saved")
    assert_right(done, 2, MIB, 20)
    assert epochs_run(done)[0] > 2
    assert set((tmp_path / "calls").read_text().split()) == set(map(str, range(20)))


@pytest.mark.soak
@pytest.mark.parametrize("killed", [[0, 1], [1]], ids=["relaunched", "in place"])
def test_a_job_that_a_task_has_ended_does_not_run_on_after_a_failure_in_exit(tmp_path, killed):
    faults = "; ".join(f"kill rank={rank} epoch=7 phase=commit.exiting" for rank in killed)
    done = graph(tmp_path, env={"SHUTDOWN": ""}, faults=faults, **ON_DISK)
    assert_right(done, 2)
    assert "fault injected" in done.stderr and epochs_run(done) == list(range(EPOCHS)), done
    assert ("launching it again" in done.stderr) == (0 in killed), done


def test_a_relaunch_repeats_a_job_whose_end_only_its_store_has_recorded(tmp_path):
    done = graph(tmp_path, 1, env={"FINISH": ""}, **ON_DISK)
    assert_right(done, 1)
    assert "launching it again" in done.stderr, done


@pytest.mark.soak
def test_a_damaged_checkpoint_in_a_recovery_leads_to_the_one_before(tmp_path):
    done = graph(tmp_path, env={"DAMAGE": "6"}, faults="kill rank=0 epoch=7", **ON_DISK)
    assert_right(done, 2)
    assert "damaged" in done.stderr and epochs_run(done)[-5:] == [3, 4, 5, 6, 7], done


def test_a_full_store_does_not_end_the_job(tmp_path):
    (tmp_path / "saved").mkdir()
    done = graph(tmp_path, within=with_mount("-t tmpfs -o size=30m tmpfs", tmp_path / "saved"), **ON_DISK)
    assert_right(done, 2)
    assert "NO CHECKPOINT of snapshot 3" in done.stderr and "No space left" in done.stderr, done
    assert "THE FINAL STATE WAS NOT SAVED" in done.stderr, done


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("task", [0, 1])
def test_a_hanging_store_does_not_stall_the_job_and_its_write_is_never_published(tmp_path, task):
    env = {"HANG": f"{task} 3 7", "PAUSE": "0.1"}
    done = graph(tmp_path, env=env, checkpoint_timeout_s=2, keep_checkpoints=10, **ON_DISK)
    assert_right(done, 2)
    assert re.search(r"NO CHECKPOINT of snapshot 3: .* has not responded for 2 s", done.stderr), done
    assert not list(tmp_path.glob(f"saved/large/3.*/task-{task}")) + list(tmp_path.glob("saved/large/3.*/manifest"))


@pytest.mark.soak
def test_a_snapshot_in_each_epoch_on_disk_is_announced(tmp_path):
    done = graph(tmp_path, 2, 64, 30, snapshots="disk", checkpoint="saved", protect_every=1)
    assert_right(done, 2, 64, 30)
    assert done.stderr.count("of its time writing snapshots to disk, because of protect_every=1") == 1, done


# ---- recoveries with little room ----


@pytest.mark.soak
def test_backups_are_given_up_if_the_survivors_have_no_room_for_them(tmp_path):
    options = {"backups": 1, "protect_every": 2, "ranks_per_host": 1, "faults": "kill-host host=1 epoch=5"}
    done = graph(tmp_path, 3, 64, within=with_free_memory(tmp_path, 1400), **options)
    assert_right(done, 3, 64)
    assert re.search(r"continues with fewer backups of \d of its 3 tasks", done.stderr), done
    assert "launching it again" not in done.stderr, done


def test_new_ranks_are_launched_if_the_survivors_cannot_hold_the_lost_tasks(tmp_path):
    options = {"checkpoint": "saved", "checkpoint_every": 3, "ranks_per_host": 1, "faults": "kill rank=1 epoch=5"}
    done = graph(tmp_path, 2, 64, within=with_free_memory(tmp_path, 260), **options)
    assert_right(done, 2, 64)
    assert re.search(r"no room for task 1: it needs 6\d MiB.*launching it again", done.stderr, re.DOTALL), done
    assert done.stderr.count("snapshots do not fit into memory") == 1 and epochs_run(done).count(2) == 1, done


@pytest.mark.soak
def test_under_mpirun_a_lack_of_room_before_the_first_checkpoint_gives_status_75_and_a_checkpoint(tmp_path):
    launch = *with_free_memory(tmp_path, 880), "env", "-u", "OMPI_MCA_btl", *mpirun.command(2, [])[:-1]
    options = {"backups": 1, "protect_every": 2, "ranks_per_host": 1, "checkpoint": "saved", "checkpoint_every": 100}
    options |= {"ranks": None, "within": launch, "env": {"PAUSE": "0.2"}}
    stopped = graph(tmp_path, 2, 64, faults="kill-host host=1 epoch=5", **options)
    assert stopped.status == 75 and "no room for task 1" in stopped.stderr, stopped
    done = graph(tmp_path, 2, 64, **options)
    assert_right(done, 2, 64)
    assert epochs_run(done)[0] in (2, 4), done


# ---- results ----


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("results", ["all", "main"])
def test_results_that_do_not_fit_are_refused_after_the_final_checkpoint(tmp_path, results):
    options = {"results": results, "checkpoint": "saved", "env": {"RETURNS": ""}}
    done = graph(tmp_path, 3, within=with_free_memory(tmp_path, 50), **options)
    assert done.status != 0 and "result " not in done.stdout.replace("results", ""), done
    assert re.search(r"UsageError: .* the results take 60 MiB .* room for only .* Write them", done.stderr), done
    saved = tg.load_checkpoint(tmp_path / "saved")
    assert saved.is_final and xxhash.xxh3_64_hexdigest(saved[2]["u"]) == plain(3).split()[-1]


@pytest.mark.soak
@pytest.mark.parametrize("results", ["all", "main"])
def test_large_results_that_fit_arrive_even_if_a_rank_dies_at_the_end(tmp_path, results):
    faults = "kill rank=2 epoch=7 phase=commit.exiting"
    assert_right(graph(tmp_path, 3, results=results, faults=faults, env={"RETURNS": ""}), 3)


# ---- other kinds of program ----

LOOP = """
def main(comm, steps):
    u = np.arange(comm.rank, comm.rank + (3 << 20), dtype=float)
    for step in (steps or comm.steps)(8):
        u *= 0.75
        u += comm.allreduce(float(u[-1]))
        if step == 7 and "SLOTS" in os.environ:
            os.system("du -sm --exclude='*etcd*' $SLOTS >> sizes")
    total = comm.allreduce(float(u.sum()))
    if comm.rank == 0:
        print("result", total.hex())

if "PLAIN" in os.environ or sys.argv[1] == "tg.steps":
    main(comm, tg.steps)
else:
    tg.run(main, (None,), tasks=2, name="loop")
"""


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("kind", ["tg.steps", "tg.run"])
def test_a_loop_keeps_its_snapshots_on_disk_if_it_is_told_to(tmp_path, directory, kind):
    script = write(tmp_path, LOOP)
    expected = twin(tmp_path / "plain", LOOP, kind).stdout
    options = {"faults": "kill rank=1 step=5", "directory": directory, "env": {"SLOTS": directory}}
    done = run(script, kind, flags=FLAGS, **options, **ON_DISK)
    assert (done.status, done.stdout) == (0, expected) and expected.startswith("result"), done
    assert "1 failure survived" in done.stderr, done
    sizes_mib = [int(line.split()[0]) for line in (tmp_path / "sizes").read_text().splitlines()]
    assert max(sizes_mib) < 24, "a rank's state is in shared memory"


@pytest.mark.soak
def test_a_job_in_one_process_keeps_no_copy_on_disk(tmp_path, directory):
    env = {"MEMORY": "", "SHUTDOWN": "", "CALLS": "calls"}
    stopped = graph(tmp_path, 2, 64, ranks=None, env=env | {"STOP": "3"}, directory=directory, **ON_DISK)
    assert stopped.status == 75, stopped
    done = graph(tmp_path, 2, 64, ranks=None, env=env, directory=directory, **ON_DISK)
    assert_right(done, 2, 64)
    assert epochs_run(done) == [4, 5, 6, 7] and all(private < 2.5 for private, _ in memory_of(done)), done
    assert (tmp_path / "calls").read_text().split() == list(map(str, range(EPOCHS)))
    assert tg.load_checkpoint(tmp_path / "saved").is_final


TRAINING = """
import torch

torch.manual_seed(0)
model = torch.nn.Linear(1024, 1024)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
x, y = torch.randn(4, 1024), torch.randn(4, 1024)
plain = torch.nn.Linear(1024, 1024)
plain.load_state_dict(model.state_dict())
torch.nn.functional.mse_loss(plain(x), y).backward()
torch.optim.SGD(plain.parameters(), lr=0.1).step()


def loss(model, batch):
    return torch.nn.functional.mse_loss(model(batch[0]), batch[1])


data = torch.utils.data.TensorDataset(x, y)
tg.Trainer(model, optimizer, data, loss=loss, batch_size=4, tasks=1, steps=1, shuffle=False, backups=0).start()
torch.testing.assert_close(model.weight, plain.weight)
print("trained")
"""


@pytest.mark.soak
@pytest.mark.torch
def test_a_rank_without_tasks_gets_the_trained_model_however_little_memory_seems_free(tmp_path):
    done = run(write(tmp_path, TRAINING), ranks=2, flags=FLAGS, within=with_free_memory(tmp_path, 2))
    assert done.status == 0 and done.stdout.count("trained") == 2, done
