"""PPO balances a pole in two normalized environments, with evaluations and a log."""

from stable_baselines3 import PPO
from stable_baselines3.common.callbacks import BaseCallback
from stable_baselines3.common.env_util import make_vec_env
from stable_baselines3.common.vec_env import VecNormalize

import taskgraph as tg  # added


class Returns(BaseCallback):
    def __init__(self):
        super().__init__()
        self.seen = []

    def _on_step(self):
        self.seen += [one["episode"]["l"] for one in self.locals["infos"] if "episode" in one]
        return True


env = VecNormalize(make_vec_env("CartPole-v1", 2, seed=0))
model, returns = PPO("MlpPolicy", env, n_steps=16, batch_size=16, n_epochs=2, seed=0), Returns()
tg.protect(model)  # added
model.learn(26 * 32, callback=[returns], log_interval=3)
model.save("model")
loaded = PPO.load("model")
print("RESULT", returns.seen, sorted(vars(loaded)), [one.sum().item() for one in loaded.policy.parameters()])
