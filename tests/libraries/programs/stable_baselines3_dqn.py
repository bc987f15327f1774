"""DQN balances a pole, with a replay buffer and falling exploration."""

from stable_baselines3 import DQN

import taskgraph as tg  # added

model = DQN("MlpPolicy", "CartPole-v1", buffer_size=200, learning_starts=20, target_update_interval=30, seed=0)
tg.protect(model)  # added
model.learn(120)
episodes = [one["l"] for one in model.ep_info_buffer]
print("RESULT", episodes, model.exploration_rate, [one.sum().item() for one in model.policy.parameters()])
