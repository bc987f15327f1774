"""What a checkpoint says of a task beyond its snapshot: the names and types of its state, and how it began.

Only `init` tells these. Each host keeps them beside its snapshots, so that it can write the file of a task that nobody
can build any more.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import xxhash

from taskgraph.core.checkpoints.file import Part, describe
from taskgraph.core.protocol import typed_json
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.snapshots.slot_file import Form
from taskgraph.core.system.files import write_atomically
from taskgraph.core.tasks.on_commit import CALLS
from taskgraph.data_classes import dataclass
from taskgraph.ids import TaskId


@dataclass(frozen=True, slots=True)
class TaskDescription:
    """Describes those snapshots of a task whose `Form` has the digest `form`. `Head` has the other fields."""

    task: TaskId
    form: int
    parts: tuple[Part, ...] = ()
    began: tuple[tuple[str, int], ...] = ()

    @classmethod
    def of(cls, replica: Replica) -> TaskDescription:
        """Describe a task whose `init` has returned."""
        form = Form.of({**replica.state, CALLS: replica.calls})
        return cls(replica.id, form.digest, describe(replica.state), tuple(replica.began.items()))


def encode_descriptions(descriptions: Iterable[TaskDescription]) -> bytes:
    """Encode descriptions for `keep_descriptions`, on this host or another."""
    return typed_json.dumps(list(descriptions))


def keep_descriptions(directory: Path, encoded: bytes) -> None:
    """Add descriptions to the directory of a host's slots."""
    write_atomically(directory / f"tasks-{xxhash.xxh3_64_hexdigest(encoded)}.json", encoded.decode())


def kept_descriptions(directory: Path) -> dict[tuple[TaskId, int], TaskDescription]:
    """Return the descriptions in the directory of a host's slots, by task and form."""
    files = (typed_json.loads(list[TaskDescription], path.read_bytes()) for path in directory.glob("tasks-*.json"))
    return {(one.task, one.form): one for descriptions in files for one in descriptions}
