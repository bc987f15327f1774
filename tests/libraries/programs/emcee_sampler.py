"""A Gaussian is sampled by a pool of processes: a burn-in, and a chain in an HDF5 file."""

import multiprocessing

import emcee
import numpy as np

import taskgraph as tg  # added


def log_prob(x, mean):
    return -0.5 * np.sum((x - mean) ** 2)


np.random.seed(1)
with multiprocessing.Pool(1) as pool:
    backend = emcee.backends.HDFBackend("chain.h5")
    backend.reset(8, 3)
    sampler = emcee.EnsembleSampler(8, 3, log_prob, args=[np.arange(3)], backend=backend, pool=pool)
    tg.protect(sampler)  # added
    state = sampler.run_mcmc(np.random.rand(8, 3), 5)
    sampler.reset()
    sampler.run_mcmc(state, 30)
    print(
        "RESULT",
        sampler.pool is pool,
        sampler.get_chain().shape,
        sampler.get_chain().sum(),
        sampler.acceptance_fraction,
    )
