"""State on a GPU is saved without a copy there, and comes back in place."""

from __future__ import annotations

import importlib.util
import json

import pytest

import taskgraph as tg
from tests.devices.build import HERE, IS_REAL
from tests.helpers.scripts import run, survives, write

TRAINS = """
    import hashlib, torch, gpu

    torch.manual_seed(0)
    torch.set_default_device(gpu.OWN)
    model = torch.nn.Sequential(*[torch.nn.Linear(256, 256) for _ in range(12)])
    optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
    torch.manual_seed(1 + comm.rank)
    if "PLAIN" not in os.environ:
        needed = int(open(f"../peak.{comm.rank}").read())
        gpu.limit(needed * 100 // 95)
    made = {}
    for step in tg.steps(6):
        if not made:  # as buckets and flat buffers are, in the first step
            made["flat"] = torch.zeros(64)
            made["parts"] = made["flat"].view(8, 8).t().chunk(2)
        optimizer.zero_grad()
        loss = model(torch.randn(2, 256) + torch.rand(256, device=gpu.OTHER).to(gpu.OWN)).square().mean()
        loss.backward()
        for one in model.parameters():
            gpu.average(one.grad)
        optimizer.step()
        made["parts"][1].add_(loss.detach())
        if step == 3:
            die_once()
    if "PLAIN" in os.environ:
        open(f"../peak.{comm.rank}", "w").write(str(gpu.peak()))
    else:
        assert gpu.peak() <= needed * 100 // 95
    weights = b"".join(one.detach().cpu().numpy().tobytes() for one in model.parameters())
    say(hashlib.md5(weights).hexdigest(), comm.gather(made["flat"].tolist()))
    say(model[0].bias.tolist())
    torch.distributed.destroy_process_group()
"""


@pytest.mark.soak
def test_a_model_whose_steps_need_95_percent_of_the_device_ends_with_the_same_bits(tmp_path, env):
    done = survives(tmp_path, TRAINS, "step 3", flags=["--torch"], env=env, checkpoint="saved")
    saved = tg.load_checkpoint(tmp_path / "protected" / "saved")[0]
    assert saved["model.0.bias"].tolist() == json.loads(done.stdout.splitlines()[1])
    assert saved["made['parts'][1]"].tolist() == saved["made['flat']"].view(8, 8).t()[4:].tolist()


@pytest.mark.skipif(IS_REAL, reason="only the stand-in counts its copies")
@pytest.mark.soak_except(0)
@pytest.mark.parametrize("has_notes", [False, True])
def test_a_boundary_waits_for_the_device_and_copies_each_storage_once(tmp_path, env, has_notes):
    source = """
        import torch, gpu

        names = "copies_to_host", "bytes_to_host", "unsynchronized_copies"
        flat, small = torch.ones(1 << 16, device=gpu.OWN), torch.ones(3, device=gpu.OTHER)
        views = list(flat.chunk(32))
        for step in tg.steps(4):
            if step > 1:
                say([gpu.counter(name).value for name in names], gpu.peak() - gpu.counter("allocated").value)
            views.append(flat[step:].add_(1))
            small += 1
            for name in names:
                gpu.counter(name).value = 0
            gpu.counter("peak").value = gpu.counter("allocated").value
    """
    done = run(write(tmp_path, source), ranks=1 if has_notes else None, env=env, checkpoint="saved")
    samples = [35, 36] if has_notes else [0, 0]  # of `flat` and its views, with 512 bytes each, and one of `small`
    copies = [(2 + count + has_notes, 4 * (1 << 16) + 12 + 512 * count + 12 * has_notes) for count in samples]
    assert done.stdout.splitlines() == [f"[{count}, {nbytes}, 0] 0" for count, nbytes in copies], done


@pytest.mark.soak
def test_tensors_that_the_loop_separates_joins_or_resizes_come_back_as_they_were(tmp_path, env):
    source = """
        import torch, gpu

        flat = torch.zeros(8, device=gpu.OWN)
        left, right = flat.chunk(2)
        a, b, grows = (torch.ones(2, device=gpu.OWN, dtype=torch.bfloat16) for _ in range(3))
        for epoch in tg.steps(2):
            for step in tg.steps(4):
                if (epoch, step) == (0, 1):
                    right.data = torch.cat([right, right])[:4]
                    both = torch.cat([a, b])
                    a.data, b.data = both.chunk(2)
                flat += 1
                right += 10
                a += 1
                grows.resize_(grows.numel() + 1)[-1] = step
                time.sleep(0.1)
                if (epoch, step) == (1, 2):
                    die_once()
        say([one.tolist() for one in (flat, left, right, a, b, both, grows)])
    """
    survives(tmp_path, source, "epoch 1, step 2", env=env)


@pytest.mark.soak
@pytest.mark.skipif(IS_REAL and not importlib.util.find_spec("cupy"), reason="cupy is not installed")
def test_arrays_of_cupy_keep_their_views(tmp_path):
    source = """
        import cupy

        old, made = cupy.asarray(np.arange(12.0).reshape(3, 4)), {}
        column = old[:, 1]
        for step in tg.steps(6):
            if not made:
                made["new"] = cupy.asarray(np.zeros(6, np.int32))
                made["views"] = [made["new"][1::2], old[2]]
            for one in (column, *made["views"]):
                one += step
            if step == 3:
                die_once()
        say(old.get().tolist(), made["new"].get().tolist())
    """
    env = {} if IS_REAL else {"PYTHONPATH": f"{HERE / 'site-packages'}:{HERE.parents[1]}"}
    survives(tmp_path, source, "step 3", env=env, checkpoint="saved")
    assert tg.load_checkpoint(tmp_path / "protected" / "saved")[0]["column"].tolist() == [16, 20, 39]


@pytest.mark.soak
@pytest.mark.skipif(not importlib.util.find_spec("jax"), reason="jax is not installed: make libraries-test")
def test_arrays_of_jax_keep_their_sharding(tmp_path):
    source = """
        import jax, jax.numpy as jnp
        from jax.sharding import Mesh, NamedSharding, PartitionSpec as P

        mesh = Mesh(np.array(jax.devices()).reshape(2, 2), ("x", "y"))
        put = lambda array, *spec: jax.device_put(array, NamedSharding(mesh, P(*spec)))
        state = [put(jnp.arange(64.0).reshape(8, 8), "y", "x"), put(jnp.ones(4, jnp.bfloat16), "x"), put(1.0)]
        state.append(jax.device_put(jnp.ones(2), jax.devices()[3]))
        key = put(jax.random.key(0))
        for step in tg.steps(6):
            key, part = jax.random.split(key)
            state = [state[0] + jax.random.normal(part), *(one * 1.5 for one in state[1:])]
            if step == 3:
                die_once()
        say([(one.tolist(), one.dtype, one.weak_type, one.sharding) for one in state], key.sharding)
    """
    env = {"JAX_PLATFORMS": "cpu", "XLA_FLAGS": "--xla_force_host_platform_device_count=4"}
    survives(tmp_path, source, "step 3", env=env, checkpoint="saved")


@pytest.mark.soak
def test_state_on_a_device_that_an_adapter_calls_shared_is_stored_once_and_comes_back(tmp_path, env):
    source = """
        import glob, torch, gpu

        class Replica(torch.nn.Linear):
            pass

        tg.adapters.declare(lambda cls: cls is Replica, by_attributes=True, shared=lambda one, _: one.parameters())
        torch.manual_seed(0)
        model = Replica(1024, 1024, device=gpu.OWN)
        for step in tg.steps(6):
            model.weight.data.mul_(1.5)
            model.bias.data.add_(comm.rank)
            if step == 3:
                die_once()
        files = glob.glob(os.environ["TASKGRAPH_DIRECTORY"] + "/**/slots-*", recursive=True)
        assert sum(512 * os.stat(file).st_blocks for file in files) < 3.5 * model.weight.nbytes
        say(model.weight.sum().item(), comm.gather(model.bias.sum().item()))
        torch.distributed.destroy_process_group()
    """
    (tmp_path / "memory").mkdir()
    survives(tmp_path, source, "step 3", flags=["--torch"], env=env, directory=tmp_path / "memory")
