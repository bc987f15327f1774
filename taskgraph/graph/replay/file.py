"""A replay, and its file: a ZIP archive with ``replay.json``, and the byte strings that this refers to by number."""

from __future__ import annotations

import json
import os
import zipfile
from collections.abc import Iterable, Mapping
from dataclasses import field
from typing import IO

from taskgraph.core.checkpoints.store_files import user_name
from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.numerics import Numerics
from taskgraph.data_classes import dataclass
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch, TaskId
from taskgraph.texts import without_login

FORMAT = 2
_INDEX = "replay.json"


@dataclass(slots=True)
class RecordedEpoch:
    """What a task has done in an epoch.

    Attributes
    ----------
    received
        Each in channel, with the numbers of the frames of its value.
    digests
        A name and a digest for each value that it has put, in order, and then for its state.
    is_complete
        Whether all of its processors have returned.
    error
        Describes the exception that it has raised, if any.
    """

    received: list[tuple[str, list[int]]] = field(default_factory=list)
    digests: list[tuple[str, int]] = field(default_factory=list)
    is_complete: bool = False
    error: str = ""


@dataclass(slots=True, kw_only=True)
class ReplayIndex:
    """The content of ``replay.json``.

    Attributes
    ----------
    earlier_jobs
        The names of the graphs that the program had started before this one.
    layout, state
        A description of each protected value, and the numbers of the parts of the snapshot before the epoch `first`.
    digest_version
        The `taskgraph.state.comparing.contents.VERSION` of the digests.
    uses_devices
        Whether the task's process computed on a GPU or another accelerator.
    """

    format: int = FORMAT
    job: str
    earlier_jobs: list[str]
    num_tasks: int
    seed: int
    random_streams: int
    numerics: Numerics
    task: TaskId
    first: Epoch
    layout: Mapping[str, str]
    digest_version: int = 1
    uses_devices: bool = False
    state: list[int] = field(default_factory=list)
    epochs: list[RecordedEpoch] = field(default_factory=list)


@dataclass(slots=True)
class TaskReplay:
    """The state of a task at a boundary, and what it has received and put in the following epochs."""

    index: ReplayIndex
    blobs: list[bytearray] = field(default_factory=list)

    def __str__(self) -> str:
        first, last = self.index.first, self.index.first + len(self.index.epochs) - 1
        return f"task {self.index.task} in " + (f"epochs {first} to {last}" if last > first else f"epoch {first}")

    def add(self, blobs: Iterable[bytearray]) -> list[int]:
        """Keep some byte strings, and return their numbers."""
        start = len(self.blobs)
        self.blobs += blobs
        return list(range(start, len(self.blobs)))

    def write(self, stream: IO[bytes]) -> None:
        """Write the file."""
        with zipfile.ZipFile(stream, "w") as archive:
            archive.writestr(_INDEX, typed_json.dumps(self.index))
            for number, blob in enumerate(self.blobs):
                archive.writestr(str(number), blob)

    @classmethod
    def read(cls, path: str, *, trusting: bool = False) -> TaskReplay:
        """Read a file or a URL. Nothing is unpickled yet.

        Raises
        ------
        UsageError
            The file is missing, damaged or too new, or it belongs to another user and `trusting` is False.
        """
        import fsspec  # every graph loads this module, but few read a replay

        is_local, shown = "://" not in (path := path.removeprefix("file://")), without_login(path)
        try:
            with open(os.path.expanduser(path), "rb") if is_local else fsspec.open(path, "rb") as stream:
                if is_local and not trusting and (owner := os.fstat(stream.fileno()).st_uid) != os.geteuid():
                    raise UsageError(
                        f"{shown} belongs to user {user_name(owner)}, and its pickles can run any code: to replay "
                        "files of other users, add --trust"
                    )
                with zipfile.ZipFile(stream) as archive:
                    index = json.loads(archive.read(_INDEX))
                    if index["format"] > FORMAT:
                        raise UsageError(f"{shown} has format {index['format']}: install a newer taskgraph")
                    blobs = [bytearray(archive.read(str(number))) for number in range(len(archive.namelist()) - 1)]
                return cls(typed_json.convert(ReplayIndex, index), blobs)
        except UsageError:
            raise
        except (OSError, ImportError) as error:
            raise UsageError(f"{shown} cannot be read: {error}") from None
        except (zipfile.BadZipFile, KeyError, TypeError, ValueError) as error:
            raise UsageError(
                f"{shown} is damaged or is not a replay ({error}): pass the .replay file of a job"
            ) from None
