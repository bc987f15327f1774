"""The user's ``main`` with its settings, and how it is called."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from taskgraph.pools.calls import CallOrigin, CallSeries, Submission, digest_of
from taskgraph.pools.executor import PoolExecutor
from taskgraph.pools.keys import KeyPickler
from taskgraph.pools.messages import ModuleSettings, PackedCall
from taskgraph.pools.pickling import load_result
from taskgraph.pools.running import has_joblib, without_forks
from taskgraph.pools.traits import names_in
from taskgraph.state import random_state
from taskgraph.state.adapter import load_adapters
from taskgraph.state.emptied_files import building

log = logging.getLogger(__name__)


@dataclass(kw_only=True)
class PoolProgram:
    """The arguments of `taskgraph.pool`.

    Attributes
    ----------
    has_seed
        Whether the user has chosen the seed.
    array_task
        The job's number in an array of separate jobs, or empty.
    keeps_outdated
        Whether records stay valid when their sources change.
    is_stored
        Whether the job has checkpoints.
    salt
        A digest of what all calls depend on: the seed, the inputs and the initializer.
    generators
        The states of the global random number generators with which ``main`` begins.
    """

    main: Callable[..., Any]
    initializer: PackedCall | None
    attempts: int
    call_timeout_s: float | None
    max_tasks_per_child: int | None
    retry_failed: bool
    seed: int
    has_seed: bool
    array_task: str
    keeps_outdated: bool
    is_strict: bool
    is_stored: bool
    salt: bytes
    generators: random_state.States

    def pack_main(self, keep: Callable[[int, Any], Any]) -> tuple[Submission, ModuleSettings]:
        """Return ``main`` as a call, and the settings that it reads from modules. `CallOrigin` describes `keep`."""
        settings: dict[tuple[str, str], object] = {}
        return CallSeries(0, CallOrigin(keep=keep, reads=settings.update)).pack(self.main, (), {}), settings

    @cached_property
    def seeded_generators(self) -> set[str]:
        """The global generators that the script has seeded, or that ``main`` has the code to seed."""
        pickler = KeyPickler(lambda array: 0)
        pickler.digest(self.main)
        return random_state.seeded_by_script() | names_in(frozenset(pickler.traits), "seeds")

    @cached_property
    def _classes(self) -> list[type]:
        return self.pack_main(lambda digest, content: None)[0].classes

    def result_in(self, pickled: bytes) -> Any:
        """Return the result of ``main``, given what its process has sent."""
        return load_result(pickled, self._classes)

    def digest_of_result(self, pickled: bytes) -> int:
        """Return a digest of that result."""
        return int.from_bytes(digest_of(self.result_in(pickled))[:8])


def call_main(main: Callable[..., Any], executor: PoolExecutor, generators: random_state.States) -> Any:
    """Call ``main`` with the pool as joblib's backend, and wait for the calls that it leaves behind."""
    with ExitStack() as stack:
        if has_joblib():
            from joblib import parallel_config

            from taskgraph.pools.adapters.joblib import PoolBackend

            stack.enter_context(parallel_config(backend=PoolBackend(executor)))
        if executor.setup.files:
            stack.enter_context(building(keeps=True))
        load_adapters()
        random_state.restore(generators)
        random_state.seed_thread(generators, 0)
        result = without_forks(main, executor)
    executor.close()
    executor.join()
    executor.warn_of_unread_failures()
    if executor.findings.refusal is not None:  # main may have caught it
        raise executor.findings.refusal
    if not executor.submitted:
        log.warning(
            "main submitted no calls, so it ran in one process and nothing was recorded. Use pool.map or "
            "pool.submit, or pass n_jobs=-1 to scikit-learn or joblib"
        )
    return result
