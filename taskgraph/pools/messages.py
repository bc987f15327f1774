"""What the processes of a pool tell each other. The package's docstring draws the flow."""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, TypeAlias

from taskgraph.data_classes import NamedTuple
from taskgraph.state.objects.random_state import States

POSITION = struct.Struct(">QQ")
"""The number of a ``submit`` or a map within ``main``, and the number of a call within that map."""

CallKey: TypeAlias = bytes
"""Identifies a call. The following slices select its fields."""

KEY_POSITION = slice(0, 16)
KEY_DIGEST = slice(16, 32)
"""A digest of everything that the result depends on, except for the seed that follows from the position."""
KEY_REPETITION = slice(32, 36)
"""How many earlier calls of ``main`` had the same digest, or `UNCOUNTED`."""
KEY_TRAITS = slice(36, 40)
"""The id of the call's `Traits`."""
KEY_BYTES = 40

UNCOUNTED = b"\xff" * 4

Traits: TypeAlias = frozenset[tuple[str, str, str]]
"""What a call depends on, for messages. Each item has a kind, a name and a digest; see `taskgraph.pools.traits`."""

SourceDigests: TypeAlias = dict[str, str]
"""A digest of each module or package with which results were computed; see `taskgraph.pools.sources`."""

Variable: TypeAlias = tuple[str, str]
"""The name of a module and of one of its variables. For the variable of a closure, the first is empty."""

Step: TypeAlias = str | tuple[Any]
"""The name of an attribute, or the key of an item in a tuple."""

Place: TypeAlias = tuple[str, *tuple[Step, ...]]
"""The name of a module, and the steps that lead from there to a value."""

Content: TypeAlias = "int | dict[Step, Content]"
"""The digest of the blob with a value's pickle, or else the contents of its parts."""


class Setting(NamedTuple):
    """The value of a place.

    Attributes
    ----------
    is_needed
        Whether the program assigns it, and no initializer can do so in a worker.
    group
        If its value shares objects with others, as a model does with its optimizer: all their places. The content is
        then a list of their values.
    """

    digest: bytes
    content: Content
    is_needed: bool
    group: tuple[Place, ...] = ()


class ProcessChanges(NamedTuple):
    """What ``main`` has changed in its process. None stands for no change, or in `variables` for a removal."""

    directory: str | None
    variables: dict[bytes, bytes | None]
    path: list[str] | None


class PackedCall(NamedTuple):
    """A call as it travels.

    Attributes
    ----------
    pickles
        The function, each large argument, and the small arguments. A number refers to `blobs`.
    blobs
        Large pickles and the contents of large arrays, by digest: bytes, or a `BlobFile`. In transit, those that the
        receiver has are None.
    settings
        See `taskgraph.pools.settings`.
    seed
        What its seed follows from, besides its position.
    awaited
        The variables of its function that the program reads after the call; see `taskgraph.pools.awaited`.
    """

    key: CallKey
    pickles: tuple[bytes | int, ...]
    blobs: dict[int, Any]
    changes: ProcessChanges | None = None
    settings: Mapping[Place, Setting] = {}
    seed: int = 0
    awaited: tuple[Variable, ...] = ()


class CallEffects(NamedTuple):
    """What a call has done besides computing its result.

    Attributes
    ----------
    drew
        The generators that the pool has seeded for it, and that it has used.
    advanced
        For each copied generator that it has used: its index, a digest of its first state, and its name if it has one.
    files
        The files that it has written.
    warnings
        The subject and the text of each warning.
    wrote_to_map
        Whether a mapped file that it shares with ``main`` has changed.
    inputs
        The fingerprints of the files that it has read, by path.
    seed
        `PackedCall.seed`, if its result may depend on that.
    mistake
        Why the job must end, or empty.
    """

    drew: tuple[str, ...] = ()
    advanced: Sequence[tuple[int, int, str]] = ()
    files: tuple[str, ...] = ()
    warnings: tuple[tuple[str, str], ...] = ()
    wrote_to_map: bool = False
    inputs: Mapping[str, str] = {}
    seed: int | None = None
    mistake: str = ""


class CallOutcome(NamedTuple):
    """How a call has ended.

    Attributes
    ----------
    kind
        An interrupted call was disturbed by the job, and is not to blame.
    value
        The pickle of its result or its exception.
    text
        The traceback of the exception, or the cause of the crash.
    """

    key: CallKey
    kind: Literal["returned", "raised", "crashed", "interrupted"]
    value: bytes = b""
    text: str = ""
    seconds: float = 0.0
    effects: CallEffects | None = None
    is_reused: bool = False


class PoolSeeds(NamedTuple):
    """What the random numbers of a job follow from.

    Attributes
    ----------
    job
        The seed of the job.
    chosen
        The same if the program has chosen it, and None if it is entropy.
    of_main
        The generators that ``main`` has the code to seed.
    """

    job: int
    chosen: int | None
    of_main: frozenset[str]


class ExecutorSetup(NamedTuple):
    """What an executor needs to know about its job.

    Attributes
    ----------
    salt
        A digest of what all calls depend on.
    width
        The number of workers that libraries are told.
    files
        The files that recorded calls have written, each with the digest of one such call.
    emptied
        The files that the script has emptied before it called `taskgraph.pool`.
    seeds
        What the random numbers follow from.
    read_later
        The variables that the script reads after the pool.
    as_released, by_layout
        Whether the keys have to match those that an earlier release has recorded (see `KeyPickler`).
    """

    salt: bytes
    width: int
    is_strict: bool
    files: dict[str, str]
    emptied: list[str]
    seeds: PoolSeeds
    read_later: frozenset[Variable]
    as_released: bool = False
    by_layout: bool = False


class MainSetup(NamedTuple):
    """The first message to the process of ``main``.

    Attributes
    ----------
    script
        The script's settings.
    modules
        The program's modules that ``main`` reads, even if only a call imports them.
    aliases
        The script's variables that hold an object of such a module.
    needed
        See `Setting`.
    """

    argv: list[str]
    blob_directory: Path
    call: PackedCall
    script: PackedCall
    modules: list[str]
    aliases: dict[str, Place]
    needed: frozenset[Place]
    generators: States
    ranks: int
    executor: ExecutorSetup


class SubmitCalls(NamedTuple):
    """New calls, their new traits by id, and the failures that ``main`` has read since it last submitted a call."""

    calls: list[PackedCall]
    traits: dict[bytes, Traits]
    handled: list[CallOutcome]


class CancelCalls(NamedTuple):
    """Asks to drop calls. Those that are running are dropped only if `even_if_running` is set."""

    keys: list[CallKey]
    even_if_running: bool


class MainEnded(NamedTuple):
    """The outcome of ``main``, and the failures of calls that have led to its exception."""

    outcome: CallOutcome
    causes: list[CallOutcome]


class CallsStarted(NamedTuple):
    """Calls that are running. A short one may end without this message."""

    keys: list[CallKey]


class CallsCancelled(NamedTuple):
    """The answer to `CancelCalls`: those that were dropped."""

    keys: list[CallKey]


class CallsEnded(NamedTuple):
    """The final outcomes of calls."""

    outcomes: list[CallOutcome]


FromMain: TypeAlias = SubmitCalls | CancelCalls | MainEnded
ToMain: TypeAlias = CallsStarted | CallsCancelled | CallsEnded


class WorkerSetup(NamedTuple):
    """The first message to a worker. It sends `CallBegan` only if calls are timed."""

    argv: list[str]
    blob_directory: Path
    script: PackedCall
    initializer: PackedCall | None
    is_timed: bool
    is_stored: bool


class JobSeed(NamedTuple):
    """The second message to a worker. Only the dealer knows the seed of a job that has resumed."""

    seed: int


class CallBatch(NamedTuple):
    """Calls for a worker. Only the first may start after `expires`, a time of `time.monotonic`."""

    calls: list[PackedCall]
    expires: float


class BatchEnded(NamedTuple):
    """The worker starts no further call of a batch. A batch of one call ends with its outcome instead."""


class CallBegan(NamedTuple):
    """The call is loaded, so its time limit begins."""


class NewSources(NamedTuple):
    """What the worker has imported. It precedes the outcome of the call."""

    sources: SourceDigests


FromWorker: TypeAlias = CallBegan | NewSources | CallOutcome | BatchEnded


class StationReport(NamedTuple):
    """A rank's news in an epoch.

    Attributes
    ----------
    host
        The first rank of its host.
    held
        The call that it runs, followed by those that it has queued.
    sources
        Items of `SourceDigests`. A module occurs twice if its workers have imported two versions.
    emptied
        In the first report, the files that the script has emptied.
    """

    host: int
    held: list[CallKey]
    outcomes: list[CallOutcome]
    sources: list[tuple[str, str]]
    emptied: list[str]


class Tick(NamedTuple):
    """How long the ranks wait in the next epoch, and whether a rank stops waiting once it has no more work."""

    seconds: float
    ends_when_idle: bool = False


class StationOrders(NamedTuple):
    """The dealer's answer to a `StationReport`.

    Attributes
    ----------
    recalled
        Queued calls to give up.
    copies
        The blobs that the rank stores for its host, by name. None removes one.
    progress
        How many calls are done, and how many were submitted.
    seed
        The seed of the job.
    """

    calls: list[PackedCall]
    recalled: list[CallKey]
    copies: dict[str, bytes | None]
    tick: Tick
    progress: tuple[int, int]
    seed: int
