"""The user's ``main`` with its settings, and how it is called."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from taskgraph.pools.calls import CallSeries, Submission
from taskgraph.pools.executor import PoolExecutor
from taskgraph.pools.messages import PackedCall
from taskgraph.pools.pickling import load_result
from taskgraph.pools.running import has_joblib
from taskgraph.state import random_state
from taskgraph.state.adapter import load_adapters

log = logging.getLogger(__name__)


@dataclass(kw_only=True)
class PoolProgram:
    """The arguments of `taskgraph.pool`.

    Attributes
    ----------
    salt
        A digest of what all calls depend on: the seed, the inputs and the initializer.
    generators
        The states of the global random number generators with which ``main`` begins.
    """

    main: Callable[..., Any]
    initializer: PackedCall | None
    attempts: int
    call_timeout_s: float | None
    seed: int
    salt: bytes
    generators: random_state.States

    def pack_main(self) -> tuple[Submission, dict[tuple[str, str], object]]:
        """Return ``main`` as a call, and the settings that it reads from the program's modules."""
        settings: dict[tuple[str, str], object] = {}
        return CallSeries(reads=settings.update).pack(self.main, (), {}), settings

    @cached_property
    def _classes(self) -> list[type]:
        return self.pack_main()[0].classes

    def result_in(self, pickled: bytes) -> Any:
        """Return the result of ``main``, given what its process has sent."""
        return load_result(pickled, self._classes)

    def digest_of_result(self, pickled: bytes) -> int:
        """Return a digest of that result."""
        return int.from_bytes(CallSeries().digest(self.result_in(pickled))[:8])


def call_main(main: Callable[..., Any], executor: PoolExecutor, width: int, generators: random_state.States) -> Any:
    """Call ``main`` with the pool as joblib's backend, and wait for the calls that it leaves behind."""
    with ExitStack() as stack:
        if has_joblib():
            from joblib import parallel_config

            from taskgraph.pools.adapters.joblib import PoolBackend

            stack.enter_context(parallel_config(backend=PoolBackend(executor, width)))
        load_adapters()
        random_state.restore(generators)
        random_state.seed_thread(generators, 0)
        result = main(executor)
    executor.shutdown()
    if not executor.submitted:
        log.warning(
            "main submitted no calls, so it ran in one process and nothing was recorded. Use pool.map or "
            "pool.submit, or pass n_jobs=-1 to scikit-learn or joblib"
        )
    return result
