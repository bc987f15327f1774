"""A task may hold the objects of JAX, Gymnasium, LightGBM and Stable-Baselines3 in its attributes."""

from __future__ import annotations

import numpy as np
import pytest

import taskgraph as tg
from tests.helpers.graph_programs import STOP, Program, wrong_after_kill
from tests.libraries.test_programs import need

pytestmark = pytest.mark.slow

JAX = """
    import jax, jax.numpy as jnp
    descend = jax.jit(lambda state: jax.tree.map(lambda one: 0.9 * one + 1, state), donate_argnums=0)
"""
PLAY = """
    _, reward, is_over, _, _ = result = self.env.step(self.env.action_space.sample())
    if is_over: self.env.reset()
    return result[0].sum() + reward
"""


def playing(name):
    init = f"self.env = gym.make({name!r}); self.env.reset(seed=self.id); self.env.action_space.seed(self.id)"
    return Program(init, PLAY, "import gymnasium as gym")


PROGRAMS = {
    "jax-donation": Program(
        "self.x = {'w': jnp.ones(9000), 'b': jnp.zeros(2)}", "self.x = descend(self.x); return self.x['w'].sum()", JAX
    ),
    "jax-late-donation": Program(
        "self.x = jnp.ones(3), jnp.ones(9000)", "if epoch >= LATE: self.x = descend(self.x)\nreturn sum(self.x[0])", JAX
    ),
    "jax-protected": Program(
        "self.x = framework.protect('x', jnp.ones(3))", "self.x = descend(self.x.at[0].add(1)); return self.x[0]", JAX
    ),
    "jax-key": Program(
        "self.key, self.f = jax.random.key(self.id), jax.jit(jax.random.normal)",
        "self.key, key = jax.random.split(self.key); return self.f(key)",
        JAX,
    ),
    "jax-bfloat16": Program(
        "self.x, self.y = jnp.ones(9000, jnp.bfloat16), np.ones(9000, jnp.bfloat16)",
        "self.x = descend(self.x); self.y += np.array(self.x); return float(self.y[0])",
        JAX,
    ),
    "gymnasium-cartpole": playing("CartPole-v1"),
    "gymnasium-lake": playing("FrozenLake-v1").edited("result[0].sum()", "result[0]"),
    "mujoco-cheetah": playing("HalfCheetah-v5"),
    "lightgbm-rounds": Program(
        "self.x = np.random.default_rng(self.id).normal(size=(500, 6)); self.booster = None\n"
        "self.data = lgb.Dataset(self.x, np.sin(self.x[:, 0]), free_raw_data=False)",
        "self.booster = lgb.train(OPTIONS, self.data, 2, init_model=self.booster)\n"
        "return self.booster.predict(self.x).std()",
        "import lightgbm as lgb\nOPTIONS = dict(bagging_fraction=0.7, bagging_freq=1, num_threads=1, verbose=-1)",
    ),
    "stable_baselines3-ppo": Program(
        "env = VecNormalize(make_vec_env('CartPole-v1', n_envs=2, seed=self.id))\n"
        "self.model = PPO('MlpPolicy', env, n_steps=8, batch_size=16, n_epochs=1, seed=self.id)",
        "self.model.learn(16, reset_num_timesteps=False); return self.model.policy.parameters_to_vector().sum()",
        """
        from stable_baselines3 import PPO
        from stable_baselines3.common.env_util import make_vec_env
        from stable_baselines3.common.vec_env import VecNormalize
        """,
    ),
}


@pytest.fixture(params=PROGRAMS)
def program(request, tmp_path, monkeypatch):
    need(request.param.partition("-")[0])
    monkeypatch.chdir(tmp_path)
    return PROGRAMS[request.param]


def test_a_job_that_resumes_has_the_plain_result(program, caplog):
    assert (program.resumed(), caplog.messages) == (program.plain(), [])


@pytest.mark.parametrize("package", sorted({name.partition("-")[0] for name in PROGRAMS}))
def test_survivors_and_heirs_have_the_plain_result_after_a_kill(package, mpirun, tmp_path, monkeypatch):
    need(package)
    monkeypatch.setenv("SB3_LOGDIR", str(tmp_path))  # or each call of learn leaves a temporary directory
    monkeypatch.chdir(tmp_path)
    assert wrong_after_kill({name: one for name, one in PROGRAMS.items() if name.startswith(package)}, mpirun) == []


@pytest.mark.parametrize("program", ["jax-bfloat16"], indirect=True)
def test_a_checkpoint_shows_the_arrays_of_jax_and_bfloat16(program):
    program.stop()
    saved = tg.load_checkpoint("saved")[0]
    assert saved["x"].dtype.name == saved["y"].dtype.name == "bfloat16"
    assert np.all(np.asarray(saved["y"], float) == program.plain()[0][STOP])
