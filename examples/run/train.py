"""Train a small network in PyTorch to read handwritten digits. Each task has a share of the training images.

mpirun -n 4 python examples/run/train.py
"""

import torch
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split
from sklearn.neural_network import MLPClassifier

import taskgraph as tg

images, labels = load_digits(return_X_y=True)
data = torch.tensor(images / 16, dtype=torch.float32), torch.tensor(labels)
x_train, x_test, y_train, y_test = train_test_split(*data, test_size=0.2, random_state=0)


def train(comm):
    torch.manual_seed(0)  # the same weights everywhere
    model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.02)
    x, y = x_train[comm.rank :: comm.size], y_train[comm.rank :: comm.size]
    for _ in comm.steps(150):
        optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(model(x), y, reduction="sum") / len(x_train)
        loss.backward()
        for parameter in model.parameters():
            parameter.grad = comm.allreduce(parameter.grad)
        optimizer.step()
    return model


if __name__ == "__main__":
    model = tg.run(train, tasks=4)
    if model is not None:
        ours = (model(x_test).argmax(dim=1) == y_test).double().mean()
        theirs = MLPClassifier(64, max_iter=1000, random_state=0).fit(x_train, y_train).score(x_test, y_test)
        print(f"train: test accuracy {ours:.4f}, scikit-learn's MLPClassifier {theirs:.4f}")
        assert ours > theirs - 0.01
