"""One call of `fit` in each step."""

import keras
import numpy as np

import taskgraph as tg  # added

keras.utils.set_random_seed(0)
x = np.random.normal(size=(64, 8)).astype("float32")
model = keras.Sequential([keras.layers.Dense(16, "relu"), keras.layers.Dropout(0.1), keras.layers.Dense(1)])
model.compile("adam", "mse")
first = None
for epoch in tg.steps(24):
    model.fit(x, x.sum(1), initial_epoch=epoch, epochs=epoch + 1, verbose=0)
    if epoch == 1:
        first = keras.models.clone_model(model)
        first.set_weights(model.get_weights())
print("RESULT", [float(one.sum()) for one in model.get_weights() + first.get_weights()])
