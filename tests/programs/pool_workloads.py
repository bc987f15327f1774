"""Libraries within a pool: ``pool_workloads.py WORKLOAD [EVENT=CALLS ...]``, or ``WORKLOAD plain`` without taskgraph.

Each event happens once, when so many calls have finished: ``worker`` and ``main`` kill a rank, ``stop`` stops the job.
"""

import hashlib
import itertools
import os
import signal
import sys
import time
from pathlib import Path
from types import SimpleNamespace

if "plain" not in sys.argv:
    import taskgraph as tg

import numpy as np

X = np.random.default_rng(0).normal(size=(600, 8))
Y = (X[:, 0] * X[:, 1] + X[:, 2] > 0).astype(int)

if sys.argv[1] == "search":
    from sklearn.base import BaseEstimator, TransformerMixin

    class Clip(TransformerMixin, BaseEstimator):
        def __init__(self, limit=1.0):
            self.limit = limit

        def fit(self, x, y=None):
            return self

        def transform(self, x):
            return np.clip(x, -self.limit, self.limit)


def search(pool, n_jobs):
    from sklearn.model_selection import GridSearchCV
    from sklearn.pipeline import make_pipeline
    from sklearn.svm import SVC

    grid = {"clip__limit": [0.5, 1, 2, 4], "svc__C": [0.1, 1, 10]}
    found = GridSearchCV(make_pipeline(Clip(), SVC()), grid, n_jobs=n_jobs).fit(X, Y)
    return np.r_[found.cv_results_["mean_test_score"], found.decision_function(X)]


def forest(pool, n_jobs):
    from sklearn.ensemble import RandomForestClassifier

    return RandomForestClassifier(100, n_jobs=n_jobs).fit(X, Y).feature_importances_


def misfit(weights):
    return np.mean((X[:, :3] @ weights - Y) ** 2)


def evolution(pool, n_jobs):
    from scipy.optimize import differential_evolution

    options = {"maxiter": 8, "popsize": 5, "updating": "deferred"}
    return differential_evolution(misfit, [(-2, 2)] * 3, workers=pool.map, **options).population


def emcee(pool, n_jobs):
    from emcee import EnsembleSampler

    sampler = EnsembleSampler(12, 3, lambda weights: -50 * misfit(weights), pool=pool)
    sampler.run_mcmc(np.random.randn(12, 3), 12)
    return sampler.get_chain()


def disturb(event):
    Path(event).touch()
    rank = int(Path("rank-2").read_text()) if event == "worker" else os.getppid()
    os.kill(rank, signal.SIGUSR1 if event == "stop" else signal.SIGKILL)
    if event != "worker":
        time.sleep(200)  # until this process is killed


def main(pool):
    events = {int(calls): event for event, calls in (word.split("=") for word in sys.argv[2:])}
    finished, start = itertools.count(1), pool._start

    def count(future):
        if (event := events.get(next(finished))) and not Path(event).exists():
            disturb(event)

    def start_and_count(submissions):
        futures = start(submissions)
        for future in futures:
            future.add_done_callback(count)
        return futures

    pool._start = start_and_count
    return WORKLOAD(pool, -1)


WORKLOAD = globals()[sys.argv[1]]
np.random.seed(7)
if "plain" in sys.argv:
    result = WORKLOAD(SimpleNamespace(map=map), None)
else:
    Path(f"rank-{os.environ.get('OMPI_COMM_WORLD_RANK')}").write_text(str(os.getpid()))
    result = tg.pool(main, name="workload", checkpoint="saved")
if result is not None:
    print(result.shape, hashlib.sha256(result.tobytes()).hexdigest())
