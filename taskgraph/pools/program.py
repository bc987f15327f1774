"""The user's ``main`` with its settings, and how it is called."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import cached_property
from typing import Any

from taskgraph.core.tasks.syntax import PYTHON
from taskgraph.data_classes import dataclass
from taskgraph.graph.generators import JobKey
from taskgraph.pools import places
from taskgraph.pools.calls import CallOrigin, CallSeries, Submission, digest_of
from taskgraph.pools.executor import PoolExecutor
from taskgraph.pools.generators import OWN
from taskgraph.pools.host_blobs import SHARED_BYTES, HostBlobs
from taskgraph.pools.keys import KeyPickler
from taskgraph.pools.messages import (
    ExecutorSetup,
    MainSetup,
    PackedCall,
    Place,
    PoolSeeds,
    Traits,
    Variable,
    WorkerSetup,
)
from taskgraph.pools.pickling import load_result
from taskgraph.pools.running import has_joblib, without_forks
from taskgraph.pools.settings import digests_of_setters, pack_script
from taskgraph.pools.sources import own_modules
from taskgraph.pools.traits import names_in
from taskgraph.state.objects import random_state
from taskgraph.state.outputs.emptied_files import building
from taskgraph.state.registry.adapter import load_adapters

log = logging.getLogger(__name__)


@dataclass(kw_only=True)
class PoolProgram:
    """The arguments of `taskgraph.pool`.

    Attributes
    ----------
    seed
        The option of that name.
    key
        What the option and the script's seeds amount to. The ranks agree on it.
    keeps_outdated
        Whether records stay valid when their sources change.
    is_stored
        Whether the job has checkpoints.
    salt
        A digest of what all calls depend on: the seed, the inputs and the initializer.
    released_salt
        Returns the same as earlier releases have computed it, given `as_released` of `KeyPickler`.
    read_later
        The variables that the script reads after the pool.
    library_settings
        See `RecordedResults.settings`.
    """

    main: Callable[..., Any]
    initializer: PackedCall | None
    attempts: int
    call_timeout_s: float | None
    max_tasks_per_child: int | None
    retry_failed: bool
    seed: int
    key: JobKey
    keeps_outdated: bool
    is_strict: bool
    is_stored: bool
    salt: bytes
    released_salt: Callable[[bool], bytes]
    read_later: frozenset[Variable]
    library_settings: dict[str, str]

    def seeds(self, entropy: int | None) -> PoolSeeds:
        """Return what the random numbers follow from, given `RecordedResults.entropy`."""
        if entropy is None:
            return PoolSeeds(self.seed, self.seed, self._seeded_by_main & {OWN})
        if self.key.is_entropy:
            return PoolSeeds(entropy, None, self._seeded_by_main)
        return PoolSeeds(self.key.number, self.key.number, self._seeded_by_main)

    def pack_main(self, keep: Callable[[int, Any], Any]) -> Submission:
        """Return ``main`` as a call. `CallOrigin` describes `keep`."""
        return CallSeries(0, CallOrigin(keep=keep)).pack(self.main, (), {})

    def setup_of_main(self, blobs: HostBlobs, ranks: int, executor: ExecutorSetup) -> MainSetup:
        """Return the first message to the process of ``main``."""
        own, variables = own_modules(), places.variables_by_id()
        read = self._reach.read
        aliases = {
            name: places.variable_of(one, variables) for (module, name), one in read.items() if module == "__main__"
        }
        used = self._assigned & read.keys()
        of_calls = (one for one in self._assigned if one[0].partition(".")[0] in self._packages)
        needed = frozenset[Place]([*used, *filter(places.has_got_handle, of_calls)] if self.initializer is None else ())
        return MainSetup(
            argv=sys.argv,
            blob_directory=blobs.directory,
            call=self.pack_main(blobs.keep).call,
            script=pack_script(blobs.keep, self._assigned, needed),
            modules=[name for name in own if any(module == name for module, _ in read)],
            aliases={name: place for name, place in aliases.items() if place is not None and place[0] in own},
            needed=needed,
            generators=random_state.first(executor.seeds.job, 0),
            ranks=ranks,
            executor=executor,
        )

    def setup_of_worker(self, blobs: HostBlobs) -> WorkerSetup:
        """Return the first message to a worker."""

        def keep(digest: int, content: Any) -> Any:
            # Each rank would store a copy of each large table. A call brings those that it needs, once for each host.
            if len(content) >= SHARED_BYTES and self.initializer is None:
                raise OverflowError
            return blobs.keep(digest, content)

        script, is_timed = pack_script(keep, self._assigned, ()), self.call_timeout_s is not None
        return WorkerSetup(sys.argv, blobs.directory, script, self.initializer, is_timed, self.is_stored)

    @cached_property
    def _assigned(self) -> set[Place]:
        return places.assigned_places()

    @cached_property
    def _reach(self) -> KeyPickler:
        """What ``main`` and its calls refer to."""
        pickler = KeyPickler(lambda array: 0, own_modules())
        pickler.digest(self.main)
        return pickler

    def digests_of_setters(self) -> dict[str, str]:
        """Return more `library_settings`: for each package that ``main`` refers to, of what calls have set there."""
        return digests_of_setters(self._assigned, self._packages)

    @cached_property
    def _packages(self) -> list[str]:
        return sorted(names_in(frozenset(self._reach.traits), "package"))

    def has_code_of(self, traits: Traits) -> bool:
        """Return False if no function in the traits of an earlier release has the bytecode that it has now."""
        if not traits:  # format 1 has none, and comes from a time when only this version was tested
            return PYTHON == "3.11"
        pickler = KeyPickler(lambda array: 0, own_modules(), as_released=True)
        pickler.digest(self.main)
        stored, own = ({one for one in some if one[0] == "code"} for some in (traits, pickler.traits))
        return bool(stored & own) or names_in(traits, "code").isdisjoint(names_in(frozenset(own), "code"))

    @cached_property
    def _seeded_by_main(self) -> frozenset[str]:
        return frozenset(names_in(frozenset(self._reach.traits), "seeds"))

    @cached_property
    def _classes(self) -> list[type]:
        return self.pack_main(lambda digest, content: None).classes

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
        if executor._setup.files:
            stack.enter_context(building(keeps=True))
        load_adapters()
        random_state.restore(generators)
        random_state.seed_thread(generators, 0)
        result = without_forks(main, executor)
    executor.close()
    executor.join()
    if refusal := executor._mistake or executor._findings.refusal:  # main may have caught it
        raise refusal
    executor._raise_unread_failure()
    if not executor._submitted:
        log.warning(
            "main submitted no calls, so it ran in one process and nothing was recorded. Use pool.map or "
            "pool.submit, or pass n_jobs=-1 to scikit-learn or joblib"
        )
    return result
