"""Search the hyperparameters of a classifier on all ranks: ``mpirun -n 4 python search.py``."""

import taskgraph as tg  # isort: skip

from sklearn.datasets import load_wine
from sklearn.model_selection import GridSearchCV
from sklearn.svm import SVC


def main(pool):
    x, y = load_wine(return_X_y=True)
    grid = {"C": [1, 100, 10_000], "gamma": [0.00001, 0.0001, 0.001]}
    search = GridSearchCV(SVC(), grid, n_jobs=-1).fit(x, y)
    return f"{search.best_params_}: accuracy {search.best_score_:.3f}"


if (best := tg.pool(main, name="search")) is not None:
    print(best)
