"""What `tg.steps` costs, and how long a program needs to be back after a kill. 2 ranks, side by side in one run.

python benchmarks/steps.py [loop] [ddp] [epochs] [restart] [watching] [short] [trainer] [lightning]

The last three need transformers, accelerate and lightning, and the last two download distilgpt2.

The manual has the medians of three pairs of runs for `loop`, `ddp` and `restart`, and one pair for the other programs.

- `epochs` kills DDP in the middle of a 20 s epoch; under torchrun it writes a checkpoint in every epoch. Both sides
  restart PyTorch, which is most of a resume's CPU time. The steps since the last snapshot are then repeated, so the
  figure depends on the kill's timing.
- `restart` times a NumPy script from a kill to the next step, against a plain start of mpirun plus 1.5 s.
- `short` runs 60 epochs of 2 s. Normalizing each run by its time inside steps cancels variations in machine speed. The
  overhead consists of snapshots, 2 s to find the state at startup, and a barrier at each loop.
- `trainer` and `lightning` run 250 steps, and are killed halfway to their own first checkpoint at step 500. A run of
  one minute includes one-time costs, such as allocating shared memory for 330 MB of weights.
"""

import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from launch import report

LOOP_S, EPOCH_S, ROUNDS = 20, 20, 3
SHORT_EPOCH_S, SHORT_EPOCHS = 2, 60
OWN_EVERY = 500  # steps between the checkpoints of a trainer. The kill comes halfway to its first one
PYTHON = [sys.executable]
TASKGRAPH = [*PYTHON, "-m", "taskgraph", "run", "-n", "2"]
TORCHRUN = [*PYTHON, "-m", "torch.distributed.run", "--nproc-per-node", "2", "--local-addr", "127.0.0.1"]


# ---- the programs: each prints lines "name number" ----


def steps_of(way):
    if way == "plain":
        return lambda items: items
    import taskgraph as tg

    return tg.steps


def die_once(name):
    """Print the time and die, unless that has happened. Then print the time of the return."""
    is_first = not os.path.exists(name)
    print("killed" if is_first else "back", time.time(), flush=True)
    if is_first:
        Path(name).touch()
        os.kill(os.getpid(), signal.SIGKILL)


def loop_program(way):
    import numpy as np
    from mpi4py import MPI

    comm, steps = MPI.COMM_WORLD, steps_of(way)
    u, total = np.linspace(0, 1, 4000), np.zeros(1)
    count = int(LOOP_S / 50e-6)
    for step in steps(range(count)):
        if step == 1:
            began = time.perf_counter()
        np.cos(u, out=u)
        comm.Allreduce(u[:1], total)
    if comm.rank == 0:
        print("step", (time.perf_counter() - began) / (count - 1))


def restart_program(way):
    import numpy as np
    from mpi4py import MPI

    comm, steps = MPI.COMM_WORLD, steps_of(way)
    u, is_first = np.zeros(100_000), True
    pid = os.getpid()
    for step in steps(range(200)):
        if comm.rank == 1 and (is_first or pid != os.getpid()):
            print("stepping", time.time(), flush=True)
        is_first, pid = False, os.getpid()
        u += comm.allreduce(1.0)
        time.sleep(0.005)
        if (way, comm.rank, step) == ("steps", 1, 150):
            die_once("killed")


def ddp_program(way, batches, kill):
    import torch
    import torch.distributed as dist

    steps, batches = steps_of(way), int(batches)
    attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
    if way == "plain":  # the store of torchrun still has the addresses of the last attempt
        store, rank, size = next(dist.rendezvous("env://"))
        dist.init_process_group("gloo", store=dist.PrefixStore(attempt, store), rank=rank, world_size=size)
    else:
        dist.init_process_group("gloo")
    torch.manual_seed(0)
    layers = [torch.nn.Linear(512, 512) if at % 2 == 0 else torch.nn.ReLU() for at in range(7)]
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
    optimizer, first = torch.optim.AdamW(model.parameters()), 0
    if way == "plain" and os.path.exists("saved.pt"):
        weights, moments, first = torch.load("saved.pt")
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
    for epoch in steps(range(first, 2 if kill == "kill" else 1)):
        for batch in steps(range(batches)):
            if batch == 5:
                began = time.perf_counter()
            if (epoch, batch) == (1, batches // 2):
                if dist.get_rank() == 1:
                    die_once("killed")
                dist.barrier()
                break
            optimizer.zero_grad()
            model(torch.randn(128, 512)).square().mean().backward()
            optimizer.step()
            if (epoch, batch, dist.get_rank()) == (0, batches - 1, 0):
                print("step", (time.perf_counter() - began) / (batches - 5), flush=True)
        if way == "plain" and dist.get_rank() == 0:
            torch.save((model.state_dict(), optimizer.state_dict(), epoch + 1), "saved.pt")
    dist.destroy_process_group()


def short_program(way, epochs, batches):
    """Train and evaluate a tiny GPT-2 with accelerate, with both loops over `tg.steps`."""
    import psutil
    import torch
    import transformers
    from accelerate import Accelerator
    from torch.utils.data import DataLoader
    from tqdm.auto import tqdm
    from transformers import CONFIG_MAPPING

    steps, epochs, batches = steps_of(way), int(epochs), int(batches)
    accelerator = Accelerator(cpu=True)
    transformers.set_seed(0)
    config = CONFIG_MAPPING["gpt2"](vocab_size=1000, n_positions=32, n_embd=64, n_layer=2, n_head=2)
    model = transformers.AutoModelForCausalLM.from_config(config)
    rows = torch.utils.data.TensorDataset(torch.randint(1000, (16 * batches, 32)))
    optimizer = torch.optim.AdamW(model.parameters(), 5e-4)
    schedule = transformers.get_scheduler("linear", optimizer, 0, 2 * epochs * batches)
    model, optimizer, loader, held_out, schedule = accelerator.prepare(
        model, optimizer, DataLoader(rows, 8, shuffle=True), DataLoader(rows.tensors[0][:32], 8), schedule
    )
    bar, working_s, began = tqdm(range(epochs * batches), disable=not accelerator.is_main_process), 0.0, time.time()
    for epoch in steps(range(epochs)):
        model.train()
        for (batch,) in steps(loader):
            working_s -= time.perf_counter()
            with accelerator.accumulate(model):
                accelerator.backward(model(batch, labels=batch).loss)
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
            bar.update()
            working_s += time.perf_counter()
        model.eval()
        with torch.no_grad():
            losses = [accelerator.gather_for_metrics(model(batch, labels=batch).loss.repeat(8)) for batch in held_out]
        if accelerator.is_main_process and epoch + 1 in (epochs // 4, epochs):
            print("last" if epoch + 1 == epochs else "early", psutil.Process().memory_info().rss, flush=True)
    if accelerator.is_main_process:
        print("loss", torch.cat(losses).mean().item())
        print("all", time.time() - began, "\nworking", working_s, flush=True)


def language_model(way):
    """Return distilgpt2, of which only the last block learns, rows of 16 tokens, and a callback for each step."""
    import torch
    import torch.distributed as dist
    from transformers import AutoModelForCausalLM

    if way == "plain":
        store, rank, size = next(dist.rendezvous("env://"))
        store = dist.PrefixStore(os.environ["TORCHELASTIC_RESTART_COUNT"], store)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=size)
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2").train().requires_grad_(False)
    model.transformer.h[-1].requires_grad_(True)

    def note(step):
        if dist.get_rank() == 1 and step in (10, OWN_EVERY // 2) and not os.path.exists("killed"):
            print("tenth" if step == 10 else "last", time.time(), flush=True)
        if dist.get_rank() == 1 and step == OWN_EVERY // 2:
            die_once("killed")

    return model, list(torch.randint(50_000, (2 * OWN_EVERY, 16))), note


def protect(way, trainer):
    if way != "plain":
        import taskgraph as tg

        tg.protect(trainer)
    return trainer


def trainer_program(way):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Note(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            note(state.global_step)

    model, rows, note = language_model(way)
    args = TrainingArguments(
        "out",
        per_device_train_batch_size=1,
        max_steps=OWN_EVERY // 2,
        save_strategy="no",
        use_cpu=True,
        ddp_backend="gloo",
        disable_tqdm=True,
        report_to="none",
    )
    data = [{"input_ids": row, "labels": row} for row in rows]
    protect(way, Trainer(model, args, train_dataset=data, callbacks=[Note()])).train()


def lightning_program(way):
    import lightning
    import torch

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.model(batch, labels=batch).loss

        def on_train_batch_end(self, *_):
            note(self.global_step)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.model.transformer.h[-1].parameters(), 5e-5)

    module = Module()
    module.model, rows, note = language_model(way)
    quiet = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
    trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_steps=OWN_EVERY // 2, **quiet)
    protect(way, trainer).fit(module, torch.utils.data.DataLoader(rows))


# ---- the measurements ----


def run(launcher, *arguments):
    """Run a program, and return its last number of each name. `started` is when it was launched."""
    with tempfile.TemporaryDirectory() as folder:
        started = time.time()
        done = subprocess.run(
            [*launcher, os.path.abspath(__file__), "--program", *map(str, arguments)],
            cwd=folder,
            env=os.environ | {"OMP_NUM_THREADS": "1"},
            capture_output=True,
            text=True,
            timeout=600,
        )
    if done.returncode:
        sys.exit(done.stderr)
    pairs = (line.split() for line in done.stdout.splitlines())
    return {"started": started} | {pair[0]: float(pair[1]) for pair in pairs if len(pair) == 2}


def side_by_side(title, aim, ours, theirs, rounds=ROUNDS):
    pairs = [(ours(), theirs()) for _ in range(rounds)]
    ratios = sorted(one / other for one, other in pairs)
    own, other = (statistics.median(side) for side in zip(*pairs, strict=True))
    ratio = statistics.median(ratios)
    print(f"{title}: {own:.4g} s against {other:.4g} s, {ratio:.3f} ({ratios[0]:.3f} to {ratios[-1]:.3f}; aim {aim})")
    return {"steps_s": own, "other_s": other, "ratio": round(ratio, 3)}


def mpirun():
    from taskgraph.testing.mpirun import command

    return command(2, [])


def loop():
    def step(launcher, way):
        return lambda: run(launcher, "loop", way)["step"]

    return side_by_side("a short step, against range", 1.03, step(TASKGRAPH, "steps"), step(mpirun(), "plain"))


def watching():
    def step(watch):
        return lambda: run(["env", f"TASKGRAPH_WATCH={watch}", *TASKGRAPH], "loop", "steps")["step"]

    return side_by_side("a short step with samples and a record, against watch=0", 1.0, step(1), step(0))


def ddp():
    def step(launcher, way):
        return lambda: run(launcher, "ddp", way, 500, "")["step"]

    ours, theirs = step([*TASKGRAPH, "--torch"], "steps"), step(TORCHRUN, "plain")
    return side_by_side("a step of DDP, against torchrun", 1.02, ours, theirs)


def epochs():
    batches = round(EPOCH_S / run(TORCHRUN, "ddp", "plain", 100, "")["step"])

    def lost(launcher, way):
        times = run(launcher, "ddp", way, batches, "kill")
        return times["back"] - times["killed"]

    return side_by_side(
        "DDP, from a kill to the same batch, against torchrun with a checkpoint each epoch",
        0.7,
        lambda: lost([*TASKGRAPH, "--torch"], "steps"),
        lambda: lost([*TORCHRUN, "--max-restarts", "1"], "plain"),
        rounds=1,
    )


def restart():
    def since(event, launcher, way):
        times = run(launcher, "restart", way)
        return times["stepping"] - times[event]

    return side_by_side(
        "from a kill to the next step, against a plain start and 1.5 s",
        1.0,
        lambda: since("killed", TASKGRAPH, "steps"),
        lambda: since("started", mpirun(), "plain") + 1.5,
    )


def short():
    """The machine's speed changes within minutes, so each run is also divided by the time within its own steps."""
    batches = round(20 * SHORT_EPOCH_S / run(TORCHRUN, "short", "plain", 4, 20)["all"] * 4)
    ours = run([*TASKGRAPH, "--torch"], "short", "steps", SHORT_EPOCHS, batches)
    theirs = run(TORCHRUN, "short", "plain", SHORT_EPOCHS, batches)
    assert ours["loss"] == theirs["loss"]

    def compare(title, measure):
        return side_by_side(f"short epochs, {title}", 1.03, lambda: measure(ours), lambda: measure(theirs), rounds=1)

    growth = ours["last"] / ours["early"]
    print(f"short epochs, memory at the end against that after a quarter of the run: {growth:.3f}")
    return {
        "time": compare("the whole loop", lambda times: times["all"]),
        "share": compare("for each second within its steps", lambda times: times["all"] / times["working"]),
        "memory": round(growth, 3),
    }


def of_trainer(name):
    ours, theirs = run([*TASKGRAPH, "--torch"], name, "steps"), run([*TORCHRUN, "--max-restarts", "1"], name, "plain")

    def compare(title, aim, measure):
        return side_by_side(f"{name}, {title}", aim, lambda: measure(ours), lambda: measure(theirs), rounds=1)

    return {
        "step": compare("a step", 1.03, lambda times: (times["last"] - times["tenth"]) / (OWN_EVERY // 2 - 10)),
        "kill": compare("from a kill to the same step", 1.0, lambda times: times["back"] - times["killed"]),
    }


def trainer():
    return of_trainer("trainer")


def lightning():
    return of_trainer("lightning")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--program"]:
        globals()[f"{sys.argv[2]}_program"](*sys.argv[3:])
    else:
        parts = {part.__name__: part for part in (loop, ddp, epochs, restart, watching, short, trainer, lightning)}
        if unknown := set(sys.argv[1:]) - parts.keys():
            sys.exit(f"there is no part {min(unknown)}: choose among {', '.join(parts)}")
        report({name: part() for name, part in parts.items() if name in (sys.argv[1:] or parts)})
