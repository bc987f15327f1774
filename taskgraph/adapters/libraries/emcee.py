"""emcee, tested with 3.1: `taskgraph.protect` for `EnsembleSampler.run_mcmc`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from taskgraph.adapters import wrap
from taskgraph.state.register import Marker, register, scratch

_OF_THE_START = "log_prob0", "rstate0", "blobs0"


def _protect(sampler: Any, steps: Callable[..., Marker]) -> None:
    vars(sampler).setdefault("_previous_state", None)  # where `run_mcmc` goes on
    if sampler.pool is not None:
        scratch(sampler.pool)

    def run_mcmc(plain: Callable[..., Any], initial_state: Any, nsteps: int, **keywords: Any) -> Any:
        if not nsteps or (initial_state is None and sampler._previous_state is None):
            return plain(initial_state, nsteps, **keywords)
        with steps(nsteps) as marker:
            done = next(marker, nsteps)
            if done:
                keywords |= dict.fromkeys(_OF_THE_START) | {"skip_initial_state_check": True}
            start = sampler._previous_state if done or initial_state is None else initial_state
            for state in sampler.sample(start, iterations=nsteps - done, **keywords):
                sampler._previous_state = state
                next(marker, None)
        return sampler._previous_state

    wrap(sampler, "run_mcmc", run_mcmc)


register("emcee.EnsembleSampler", protect=_protect)
