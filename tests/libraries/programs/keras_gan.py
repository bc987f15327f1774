"""A model with a `train_step` of its own, and with two optimizers and a history that Keras does not know."""

import keras
import numpy as np

import taskgraph as tg  # added


class Adversaries(keras.Model):
    def __init__(self):
        super().__init__()
        self.maker = keras.Sequential([keras.Input((2,)), keras.layers.Dense(4)])
        self.critic = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
        self.optimizers = keras.optimizers.Adam(0.01), keras.optimizers.SGD(0.01, momentum=0.9)
        self.seeds, self.losses_so_far, self.built = keras.random.SeedGenerator(1), [], True

    def train_step(self, real):
        for net, optimizer, sign in zip((self.maker, self.critic), self.optimizers, (1, -1), strict=True):
            made = self.maker(keras.random.normal((len(real), 2), seed=self.seeds))
            loss = sign * (self.critic(real).tanh().mean() - self.critic(made).tanh().mean())
            self.zero_grad()
            loss.backward()
            optimizer.apply([one.value.grad for one in net.trainable_weights], net.trainable_weights)
        self.losses_so_far.append(loss.item())
        return {"loss": loss}


keras.utils.set_random_seed(0)
model = Adversaries()
model.compile()
tg.protect(model)  # added
model.fit(np.random.normal(size=(32, 4)).astype("float32"), batch_size=16, epochs=24, verbose=0)
print("RESULT", list(model.losses_so_far), [float(one.sum()) for one in model.get_weights()])
