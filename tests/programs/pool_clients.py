"""Libraries that take a pool, as their manuals show: ``pool_clients.py LIBRARY [plain | fail]``.

``plain`` runs without taskgraph, and with ``fail`` the job ends with an error after all calls.
"""

import hashlib
import itertools
import sys
from types import SimpleNamespace

IS_PLAIN = "plain" in sys.argv
if not IS_PLAIN:
    import taskgraph as tg

import numpy as np  # noqa: E402


def with_pymoo(pool):
    from pymoo.algorithms.soo.nonconvex.ga import GA
    from pymoo.core.problem import ElementwiseProblem
    from pymoo.optimize import minimize
    from pymoo.parallelization.starmap import StarmapParallelization

    class Sphere(ElementwiseProblem):
        def _evaluate(self, x, out, *args, **kwargs):
            out["F"] = (x**2).sum()

    problem = Sphere(n_var=4, n_obj=1, xl=-5, xu=5, elementwise_runner=StarmapParallelization(pool.starmap))
    return minimize(problem, GA(pop_size=12), termination=("n_gen", 5), seed=1).X


def log_likelihood(x):
    return -0.5 * x @ x


def prior_transform(u):
    return 10 * u - 5


def with_dynesty(pool):
    from dynesty import NestedSampler

    sampler = NestedSampler(log_likelihood, prior_transform, 2, nlive=25, pool=pool, rstate=np.random.default_rng(1))
    sampler.run_nested(dlogz=0.5, print_progress=False)
    return sampler.results.logz


def with_mne(pool):
    from mne.stats import permutation_cluster_test

    groups = np.random.default_rng(1).normal(size=(2, 12, 40))
    groups[0, :, 10:20] += 1
    options = {"n_permutations": 60, "threshold": 4.0, "seed": 1, "verbose": "error"}
    _, _, p_values, null = permutation_cluster_test(list(groups), n_jobs=None if IS_PLAIN else 2, **options)
    return np.r_[p_values, null]


def with_dask(pool):
    import dask

    squares = [dask.delayed(np.square)(number) for number in range(20)]
    return np.array(dask.delayed(sum)(squares).compute(scheduler="synchronous" if IS_PLAIN else pool))


def with_optuna(pool):
    import optuna

    study = optuna.create_study(sampler=optuna.samplers.TPESampler(seed=1))
    for _ in range(4):
        trials = [study.ask() for _ in range(4)]
        values = pool.map(np.square, [trial.suggest_float("x", -5, 5) for trial in trials])
        for trial, value in zip(trials, values, strict=True):
            study.tell(trial, value)
    return np.array([trial.value for trial in study.trials])


def main(pool):
    result = CLIENT(pool)
    print("result", result.shape, hashlib.sha256(result.tobytes()).hexdigest())
    if "fail" in sys.argv:
        raise RuntimeError("a mistake in the final plot")


CLIENT = globals()[f"with_{sys.argv[1]}"]
if IS_PLAIN:
    main(SimpleNamespace(map=map, starmap=itertools.starmap, size=2))
else:
    tg.pool(main, checkpoint="saved", inputs={"library": sys.argv[1]})
