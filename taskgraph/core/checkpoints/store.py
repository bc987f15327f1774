"""The checkpoints of one job: a directory in any filesystem that fsspec supports.

::

    <url>/<job>/<boundary>.<run>.<generation>/task-<id>     one file for each task (`taskgraph.core.checkpoints.file`)
    <url>/<job>/<boundary>.<run>.<generation>/changes-<id>  instead, if it builds on the file of an earlier checkpoint
    <url>/<job>/<boundary>.<run>.<generation>/digests-<id>  only during the write (`taskgraph.core.checkpoints.sharing`)
    <url>/<job>/<boundary>.<run>.<generation>/called-<id>   added later: the callbacks that its file awaits have run
    <url>/<job>/<boundary>.<run>.<generation>/manifest      put in place last (`taskgraph.core.protocol.checkpoints`)
    <url>/<job>/finished.<run>                              the job that began with this run has finished
    <url>/<job>/verdict.json                                the result of the last check (`core.protocol.verdict`)
    <url>/<job>/task-<id>-epoch-<epoch>.replay              a replay (`taskgraph.graph.replay.file`)
    <url>/<job>/live.<run>                                  renewed while the run lives (`protocol.single_run`)
    <url>/<job>/rescue.<run>/                               notes of the hosts of a dead run (`engine.host.rescue`)
    <url>/<job>/ending.<run>                                Slurm is ending the batch job of that run
    <url>/<job>/notes.<run>/                                what the ranks have seen of that job (`protocol.job_facts`)
    <url>/<job>/history.json                                the parameters of finished jobs, which outlive their files

A file gets its name only when it is complete: it is renamed, or the store shows an object only after its upload. This
module uses only names that it has made, and never touches other files of the directory.
"""

from __future__ import annotations

import contextlib
import errno
import os
import pwd
import re
import secrets
import shutil
import stat
import time
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import PurePosixPath
from typing import Any, TypeVar

from taskgraph.config import JOB_NAME
from taskgraph.core.checkpoints.blocks import BLOCK, BlockIndex, Memory
from taskgraph.core.checkpoints.file import Head, Reader, own_bytes, write
from taskgraph.core.checkpoints.place import locate
from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.checkpoints import Manifest, Name, Survey, few
from taskgraph.core.protocol.job_facts import JobNote
from taskgraph.core.protocol.single_run import Heartbeat
from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.write_behind import WriteBehind
from taskgraph.errors import (
    CheckpointDamaged,
    CheckpointError,
    CheckpointTooNew,
    CheckpointUnavailable,
    TaskgraphError,
    UsageError,
)
from taskgraph.ids import TaskId

log = shared_logger(__name__)

T = TypeVar("T")

MANIFEST = "manifest"
_FINISHED = "finished."
_VERDICT = "verdict.json"
_HISTORY, _MOST_HISTORY = "history.json", 1000
_OBJECT_STORES = frozenset({"s3", "s3a", "gs", "gcs", "az", "abfs", "abfss", "adl", "oss", "oci", "r2"})
_MOST_MANIFEST = 256 << 20
_LIVE = re.compile(r"live\.([0-9a-f]{16})")
_MOST_HEARTBEAT = 4096
_READS = 5
_WHOLE = "task-"
_CHANGES = "changes-"
_DIGESTS = "digests-"
_CALLED = "called-"
_TASK = re.compile(r"(?:task|changes)-(0|[1-9][0-9]{0,9})")
_PATTERN = re.compile(r"[*?\[]")
_LASTING = (PermissionError, NotADirectoryError, IsADirectoryError, FileExistsError, FileNotFoundError, RecursionError)
_LASTING_NUMBERS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.ENAMETOOLONG, errno.ELOOP})
"""Errors that do not pass unless a person does something."""
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.1, 5.0


class CheckpointStore:
    """The checkpoints of one job. Any thread may call the methods; each of them may take long.

    Parameters
    ----------
    url
        A URL for `fsspec`, or a path on this machine (`taskgraph.core.checkpoints.place`).
    job
        The job's name.
    trusting
        Whether to read files of other users, on filesystems where files have owners. A ``load=`` function may execute
        the data that it receives.
    patience_s
        How long `patiently` tries, in seconds.

    Attributes
    ----------
    owner
        The user who owns the files that this process writes. Over NFS or sftp the process may have another one.

    Raises
    ------
    CheckpointError
        fsspec does not support this kind of filesystem, or the library for it is missing. The constructor does not
        connect to the store.
    UsageError
        `url` is a mistake, such as one with a variable that is not set.
    """

    def __init__(self, url: str, job: str, *, trusting: bool = True, patience_s: float = 60.0) -> None:
        if not JOB_NAME.fullmatch(job):
            raise CheckpointError(f"job={job!r} is not a valid job name")
        place = locate(url, os.environ)
        self.url = place.shown
        self.job = job
        self.owner = os.geteuid()
        self._patience_s = patience_s
        self._trusting = trusting
        self._indices: dict[TaskId, dict[Name, BlockIndex]] = {}
        self._base_manifest: Manifest | None = None
        self._fs, self._base = place.fs, place.path
        self.path = f"{self._base}/{job}"
        self._former = None if place.former is None else f"{place.former}/{job}"
        protocols = {self._fs.protocol} if isinstance(self._fs.protocol, str) else set(self._fs.protocol)
        self._has_objects = bool(protocols & _OBJECT_STORES)
        self._is_local = "file" in protocols
        self._has_written = False

    def patiently(self, access: Callable[[], T]) -> T:
        """Call a function that uses the store. Call it again for a while if the store fails in a way that may pass.

        Raises
        ------
        CheckpointUnavailable
            The store still fails.
        """
        began, pause_s = time.monotonic(), _FIRST_PAUSE_S
        while True:
            try:
                return access()
            except CheckpointUnavailable as error:
                waited_s = time.monotonic() - began
                if waited_s >= self._patience_s:
                    raise CheckpointUnavailable(
                        f"{error}. The store has been failing for {waited_s:.0f} s; its checkpoints were left "
                        "untouched. Try again when it works, or raise checkpoint_timeout_s= to wait longer"
                    ) from error
                if pause_s == _FIRST_PAUSE_S:
                    log.warning("%s; trying again for %.0f s", error, self._patience_s - waited_s)
                time.sleep(min(pause_s, self._patience_s - waited_s))
                pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)

    # ---- reading ----

    def survey(self) -> Survey:
        """Read all manifests. Raises CheckpointError if the store fails: no checkpoint is left out for that reason."""
        complete, incomplete, damaged, too_new = [], [], {}, {}
        for name in self.names():
            try:
                manifest = self.manifest(name)
            except CheckpointDamaged as error:
                damaged[name] = str(error)
            except CheckpointTooNew as error:
                too_new[name] = str(error)
            else:
                if manifest is None:
                    incomplete.append(name)
                else:
                    complete.append(manifest)
        return Survey(
            complete=tuple(complete),
            damaged=damaged,
            too_new=too_new,
            incomplete=tuple(incomplete),
            finished=self.finished(),
        )

    def names(self, *, own: bool = False) -> list[Name]:
        """Return all checkpoints, also incomplete ones; with `own` only those of `owner`, which we may remove."""
        return [name for entry in self._file_names(own) if (name := Name.parse(entry)) is not None]

    def manifest(self, name: Name) -> Manifest | None:
        """Return the manifest of a checkpoint; None if it has none.

        Raises
        ------
        CheckpointDamaged
            The manifest is damaged, or belongs to another job or checkpoint.
        CheckpointTooNew
            The manifest has an unknown format.
        CheckpointError
            The store failed.
        """
        with self._converted_errors(f"read the manifest of {name}"):
            try:
                content = self._read(f"{self._directory(name)}/{MANIFEST}", _MOST_MANIFEST, checks_owner=True)
            except FileNotFoundError:
                return None
        try:
            manifest = Manifest.decode(content)
        except ValueError as error:
            raise CheckpointDamaged(str(error)) from error
        if (manifest.job, manifest.name) != (self.job, name):
            raise CheckpointDamaged(f"it belongs to job {manifest.job!r}, checkpoint {manifest.name}")
        return manifest

    def check(self, manifest: Manifest) -> None:
        """Check that all files of a checkpoint exist and have the right sizes. Raises CheckpointDamaged."""
        sizes = self.sizes(manifest.name)
        wrong = [task for task, size in enumerate(manifest.sizes) if sizes.get(task) != size]
        if wrong:
            raise CheckpointDamaged(f"the files of tasks {few(wrong)} are missing or have the wrong size")
        if manifest.base is not None:
            self.check(self._manifest_of_base(manifest.base))

    def _manifest_of_base(self, name: Name) -> Manifest:
        if self._base_manifest is None or self._base_manifest.name != name:
            self._base_manifest = self.manifest(name)
        if self._base_manifest is None:
            raise CheckpointDamaged(f"it builds on checkpoint {name}, which is missing")
        return self._base_manifest

    def sizes(self, name: Name) -> dict[TaskId, int]:
        """Return the tasks whose files are complete, with the size of each file in bytes."""
        with self._converted_errors(f"list {name}"):
            files = self._list(self._directory(name))
            return {int(found[1]): int(size or 0) for file, size in files.items() if (found := _TASK.fullmatch(file))}

    def arrived(self, name: Name, awaited: Iterable[TaskId], *, has_base: bool) -> dict[TaskId, int]:
        """Return the sizes of some complete files: at least of the awaited ones up to the first that is missing.

        A call that finds nothing asks for one file, however many there are.
        """
        kinds, found = [_WHOLE, _CHANGES] if has_base else [_WHOLE], {}
        with self._converted_errors(f"list {name}"), contextlib.suppress(FileNotFoundError):
            self._refresh(name)
            for task in awaited:
                try:
                    found[task] = int(self._fs.size(self._file(name, f"{kinds[0]}{task}")))
                except FileNotFoundError:
                    if not has_base:
                        break
                    kinds.reverse()  # most files of a checkpoint are of one kind
                    found[task] = int(self._fs.size(self._file(name, f"{kinds[0]}{task}")))
                if not self._is_local:  # a request for a list tells of a thousand files
                    return self.sizes(name)
        return found

    def has_changes(self, name: Name) -> bool:
        """Return True if a file of a checkpoint builds on an earlier one."""
        with self._converted_errors(f"list {name}"):
            return any(file.startswith(_CHANGES) and _TASK.fullmatch(file) for file in self._files(name))

    def open_task(self, manifest: Manifest, task: TaskId) -> contextlib.AbstractContextManager[Reader]:
        """Open the file of a task for reading.

        Raises
        ------
        CheckpointDamaged
            The file is missing or damaged, or belongs to another checkpoint.
        """
        return self._open_task(manifest, task)

    @contextlib.contextmanager
    def _open_task(self, manifest: Manifest, task: TaskId) -> Iterator[Reader]:
        name = manifest.name
        with self._converted_errors(f"read task {task} of {name}"):
            with self._open_either(manifest, task) as stream, contextlib.ExitStack() as peers:

                @cache
                def peer(other: TaskId) -> Reader:
                    if other >= manifest.num_tasks:
                        raise CheckpointDamaged(f"it depends on task {other}, which does not exist")
                    return peers.enter_context(self._open_task(manifest, other))

                try:
                    reader = Reader(stream, manifest.sizes[task])
                    head, reader.peer = reader.head, peer
                    whose = (head.job, head.num_tasks, head.task, head.boundary, head.run, head.generation)
                    if whose != (self.job, manifest.num_tasks, task, *name):
                        raise CheckpointDamaged(
                            f"it belongs to task {head.task} of job {head.job!r}, checkpoint {head.boundary}.{head.run}"
                        )
                    if not head.base:
                        yield reader
                    elif manifest.base is None or head.base != str(manifest.base):
                        raise CheckpointDamaged(f"it builds on checkpoint {head.base}, unlike its manifest")
                    else:
                        with self._open_task(self._manifest_of_base(manifest.base), task) as reader.base:
                            yield reader
                except CheckpointDamaged as error:
                    raise CheckpointDamaged(f"the file of task {task} is damaged: {error}") from error

    def _open_either(self, manifest: Manifest, task: TaskId) -> Any:
        directory = self._directory(manifest.name)
        if manifest.base is not None:
            with contextlib.suppress(FileNotFoundError):
                return self._open(f"{directory}/{_CHANGES}{task}")
        try:
            return self._open(f"{directory}/{_WHOLE}{task}")
        except FileNotFoundError as error:
            raise CheckpointDamaged(f"the file of task {task} is missing") from error

    def was_called(self, name: Name, task: TaskId) -> bool:
        """Return True if `mark_called` has been called."""
        with self._converted_errors(f"read task {task} of {name}"), contextlib.suppress(FileNotFoundError):
            self._read(f"{self._directory(name)}/{_CALLED}{task}", _MOST_HEARTBEAT)
            return True
        return False

    def finished(self, *, own: bool = False) -> set[str]:
        """Return the origins (first runs) of the jobs that are marked as finished; `own` as in `names`."""
        return {entry.removeprefix(_FINISHED) for entry in self._file_names(own) if entry.startswith(_FINISHED)}

    def note_of_finish(self, origin: str) -> bytes:
        """Return the note that `finish` was given; empty if there is none."""
        with self._converted_errors("read whether the job has finished"), contextlib.suppress(FileNotFoundError):
            return self._read(f"{self.path}/{_FINISHED}{origin}", _MOST_MANIFEST).partition(b"\n")[2]
        return b""

    def notes(self, origin: str) -> list[JobNote]:
        """Return what `put_note` was given for a job. If one of the notes cannot be read, none counts."""
        directory = f"{self.path}/notes.{origin}"
        with self._converted_errors("read the notes of a job"), contextlib.suppress(ValueError, FileNotFoundError):
            files = [file for file in self._list(directory) if not file.endswith(".part")]
            return [typed_json.loads(JobNote, self._read(f"{directory}/{file}", _MOST_MANIFEST)) for file in files]
        return []

    def history(self) -> list[Mapping[str, int]]:
        """Return what `add_to_history` was given."""
        with self._converted_errors("read the history"), contextlib.suppress(ValueError, FileNotFoundError):
            return typed_json.loads(list[Mapping[str, int]], self._read(f"{self.path}/{_HISTORY}", _MOST_MANIFEST))
        return []

    def check_result(self) -> str:
        """Return the text that `put_check_result` was given last; empty if there is none."""
        with self._converted_errors("read the result of the last check"), contextlib.suppress(FileNotFoundError):
            return self._read(f"{self.path}/{_VERDICT}", _MOST_MANIFEST, checks_owner=True).decode(errors="replace")
        return ""

    def other_jobs(self) -> list[str]:
        """Return the names beside that of this job at its place. They need not have checkpoints."""
        with self._converted_errors("list"):
            return [name for name in self._entries(self._base or "/") if name != self.job and JOB_NAME.fullmatch(name)]

    def _file_names(self, own: bool) -> list[str]:
        with self._converted_errors("list"):
            entries = self._entries(self.path)
            if own:
                return [entry for entry, about in entries.items() if about.get("uid", self.owner) == self.owner]
            return list(dict.fromkeys([*entries, *self._former_names()]))

    # ---- the former place, which is only read ----

    def former_place(self, name: Name) -> str | None:
        """Return the former place of the job (`checkpoint_place.Place`) if a checkpoint lies there, or else None."""
        with self._converted_errors("list"):
            is_there = str(name) in self._former_entries() and str(name) not in self._entries(self.path)
        return self._former if is_there else None

    def _directory(self, name: Name) -> str:
        return f"{self.former_place(name) or self.path}/{name}"

    def _former_entries(self) -> list[str]:
        try:
            return [] if self._former is None else list(self._entries(self._former))
        except NotADirectoryError:
            return []

    def _former_names(self) -> list[str]:
        """Return the files of the former place, as long as the job has no complete checkpoint at its own.

        A manifest of a later revision shows that they belong to another job, whose ``checkpoint=`` names that place.
        """
        entries = self._former_entries()
        if not entries or any(MANIFEST in self._list(f"{self.path}/{name}") for name in self.names(own=True)):
            return []
        for name in filter(Name.parse, entries):
            with contextlib.suppress(FileNotFoundError, ValueError, CheckpointTooNew):
                if Manifest.decode(self._read(f"{self._former}/{name}/{MANIFEST}", _MOST_MANIFEST)).revision:
                    return []
        return entries

    # ---- writing ----

    def prepare(self, name: Name) -> None:
        """Make the directory of a checkpoint. On a local filesystem only this user can read it."""
        with self._converted_errors(f"make {name}"):
            self._make(f"{self.path}/{name}")

    def expect(self, name: Name) -> None:
        """Get ready to write files of a checkpoint. On a local filesystem the first file makes the directory."""
        if not self._is_local:
            self.prepare(name)

    def write_task(
        self,
        head: Head,
        parts: Sequence[Memory],
        is_good: Callable[[], bool],
        base: Name | None = None,
        blocks: BlockIndex | None = None,
    ) -> bool:
        """Write the file of a task. It gets its name only if `is_good` still returns True at the end.

        Parameters
        ----------
        base
            A complete checkpoint without a base. The file leaves out what the file there contains, if that is at least
            half of the state.
        blocks
            The digests of the parts, if the caller has them.
        """
        name = Name(head.boundary, head.run, head.generation)
        now = blocks or BlockIndex(parts)
        known = {at: index for at, index in self._indices.get(head.task, {}).items() if at == base}
        if base is not None and sum(head.lengths) >= BLOCK:
            if base not in known:
                known[base] = self._read_index(base, head.task)
            based = replace(head, base=str(base), runs=known[base].find(now, head.shares))
            total, own = own_bytes(head), own_bytes(based)
            if own <= total / 2 and total - own >= BLOCK:
                head = based
        with self._converted_errors(f"write task {head.task} of {name}"):
            path = self._file(name, f"{_CHANGES if head.base else _WHOLE}{head.task}")
            is_written = self._put(path, lambda stream: write(stream, head, parts, is_good, now), is_long=True)
        if is_written and not head.base:
            self._indices[head.task] = {**known, name: now}
        return is_written

    def _read_index(self, name: Name, task: TaskId) -> BlockIndex:
        """Return the blocks of a file that another process has written; none if it cannot be read."""
        with contextlib.suppress(CheckpointError):
            if (manifest := self.manifest(name)) is not None and task < manifest.num_tasks:
                with self.open_task(manifest, task) as reader:
                    return BlockIndex.decode(reader.digests())
        return BlockIndex(())

    def announce(self, name: Name, first: TaskId, note: bytes) -> None:
        """Leave a note for other hosts (`checkpoints.sharing`). They may see a part of it, and no crash needs it."""
        with self._converted_errors(f"write the digests of task {first} of {name}"):
            with self._create(self._file(name, f"{_DIGESTS}{first}")) as stream:
                stream.write(note)

    def announced(self, name: Name, first: TaskId, *, is_again: bool) -> bytes:
        """Return as much of a note as there is. `is_again`: this host has asked for it before."""
        with self._converted_errors(f"read the digests of task {first} of {name}"):
            with contextlib.suppress(FileNotFoundError):
                if is_again:
                    self._refresh(name)
                return self._read(self._file(name, f"{_DIGESTS}{first}"), _MOST_MANIFEST)
            return b""

    def complete(self, manifest: Manifest) -> None:
        """Write the manifest, which makes the checkpoint complete."""
        directory = f"{self.path}/{manifest.name}"
        with self._converted_errors(f"write the manifest of {manifest.name}"):
            self._sync(directory)  # once for the files of all tasks
            self._put_bytes(self._file(manifest.name, MANIFEST), manifest.encode())
        # The final state may have replaced the incremental files of a round at its boundary by whole ones.
        leftovers = (_DIGESTS, _CHANGES) if manifest.final and manifest.base is None else (_DIGESTS,)
        with contextlib.suppress(Exception):  # they do no harm, and the checkpoint is complete
            for file in self._files(manifest.name):
                if file.startswith(leftovers):
                    self._fs.rm_file(self._file(manifest.name, file))

    def mark_called(self, name: Name, task: TaskId) -> None:
        """Record that the `on_commit` calls in the file of a task, and ``committed`` up to its boundary, have run."""
        with self._converted_errors(f"mark the callbacks of task {task} in {name} as done"):
            self._put_bytes(self._file(name, f"{_CALLED}{task}"), b"called\n")

    def finish(self, origin: str, note: bytes = b"") -> None:
        """Mark a job as finished, so that no run resumes from its checkpoints. `note_of_finish` returns the note."""
        with self._converted_errors("mark the job as finished"):
            self._make(self.path)
            self._put_bytes(f"{self.path}/{_FINISHED}{origin}", b"finished\n" + note)

    def put_note(self, origin: str, name: str, note: JobNote) -> None:
        """Store a note on a job, in place of an earlier one with this name."""
        with self._converted_errors("store a note on the job"):
            self._make(f"{self.path}/notes.{origin}")
            self._put_bytes(f"{self.path}/notes.{origin}/{name}", typed_json.dumps(note))

    def keep_notes(self, origins: Container[str]) -> None:
        """Remove the notes of all other jobs."""
        for kind, _, origin in (entry.partition(".") for entry in self._file_names(own=True)):
            if kind == "notes" and _LIVE.fullmatch(f"live.{origin}") and origin not in origins:
                with self._converted_errors("remove old notes"), contextlib.suppress(FileNotFoundError):
                    (_remove_local if self._is_local else self._remove_directory)(f"{self.path}/notes.{origin}")

    def add_to_history(self, parameters: Mapping[str, int]) -> None:
        """Remember the parameters of a job that has reached its end."""
        if parameters not in (known := self.history()):
            with self._converted_errors("write the history"):
                self._put_bytes(f"{self.path}/{_HISTORY}", typed_json.dumps([*known, parameters][-_MOST_HISTORY:]))

    def put_check_result(self, text: str) -> None:
        """Store the result of a check of the job's program, in place of any earlier one."""
        with self._converted_errors("store the result of the check"):
            self._make(self.path)
            self._put_bytes(f"{self.path}/{_VERDICT}", text.encode())

    def put_replay(self, task: TaskId, epoch: int, write: Callable[[Any], object]) -> str:
        """Store the replay that a function writes to a stream. Return its path or URL."""

        def fill(stream: Any) -> bool:
            write(stream)
            return True

        file = f"task-{task}-epoch-{epoch}.replay"
        with self._converted_errors(f"write {file}"):
            self._make(self.path)
            self._put(f"{self.path}/{file}", fill)
        return f"{self.path}/{file}" if self._is_local else f"{self.url.rstrip('/')}/{self.job}/{file}"

    def forget(self, origin: str) -> None:
        """Remove the mark that `finish` has made."""
        with self._converted_errors("mark the job as unfinished"), contextlib.suppress(FileNotFoundError):
            self._fs.rm_file(f"{self.path}/{_FINISHED}{origin}")

    def remove(self, name: Name) -> None:
        """Remove a checkpoint, the manifest first: a checkpoint without a manifest does not count."""
        with self._converted_errors(f"remove {name}"):
            if self._is_local:
                with contextlib.suppress(FileNotFoundError):
                    _remove_local(f"{self.path}/{name}")
                return
            with contextlib.suppress(FileNotFoundError):
                self._fs.rm_file(self._file(name, MANIFEST))
            with contextlib.suppress(FileNotFoundError):
                self._remove_directory(f"{self.path}/{name}")

    def _remove_directory(self, directory: str) -> None:
        self._fs.invalidate_cache(directory)
        if not _PATTERN.search(directory):
            self._fs.rm(directory, recursive=True)
            return
        for file in self._entries(directory):  # `rm` would take the name for a pattern, which other jobs may match
            self._fs.rm_file(f"{directory}/{file}")
        if not self._has_objects:
            self._fs.rmdir(directory)

    # ---- live runs ----

    def write_heartbeat(self, heartbeat: Heartbeat) -> None:
        """Write or renew the heartbeat of a run: the file that shows that it is alive.

        The file is overwritten in place. Over NFS, other machines may see a replaced file late; on other filesystems
        there would be a moment without any file.

        Raises
        ------
        UsageError
            This is the first heartbeat, and the bucket does not exist.
        """
        with self._converted_errors("write"):
            path, content = f"{self.path}/live.{heartbeat.run}", heartbeat.encode() + b"\n"
            if not self._is_local:
                self._write_remote_heartbeat(path, content, is_first=not heartbeat.beat)
                return
            self._make(self.path)
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
            try:
                os.pwrite(descriptor, content, 0)
                self.owner = os.fstat(descriptor).st_uid
            finally:
                os.close(descriptor)

    def _write_remote_heartbeat(self, path: str, content: bytes, *, is_first: bool) -> None:
        if not self._has_written:
            self._make(self.path)
        try:
            with self._fs.open(path, "wb") as stream:
                stream.write(content)
        except FileNotFoundError as error:
            if self._has_objects and is_first:
                raise UsageError(
                    f"checkpoint={self.url!r} names the bucket {self.path.partition('/')[0]!r}, which does not exist: "
                    "correct the name, or create the bucket"
                ) from error
            raise
        if not self._has_written and not self._has_objects:  # a server has numbers of its own for users
            self.owner = self._fs.info(path).get("uid", self.owner)
        self._has_written = True

    def heartbeats(self, is_wanted: Callable[[str], bool] = lambda run: True) -> dict[str, Heartbeat]:
        """Return the heartbeats of all runs, or the wanted ones, that are alive or died without removing their file."""
        with self._converted_errors("list"):
            runs = [found[1] for entry in self._list(self.path) if (found := _LIVE.fullmatch(entry))]
            return {
                run: heartbeat for run in filter(is_wanted, runs) if (heartbeat := self._heartbeat(run)) is not None
            }

    def _heartbeat(self, run: str) -> Heartbeat | None:
        for _ in range(_READS):  # another process may be writing to it
            try:
                heartbeat = Heartbeat.decode(self._read(f"{self.path}/live.{run}", _MOST_HEARTBEAT).partition(b"\n")[0])
            except FileNotFoundError:
                return None
            if heartbeat is not None and heartbeat.run == run:
                return heartbeat
            time.sleep(0.01)
        return None

    def sees_heartbeat(self, run: str) -> bool:
        """Return True if the file that another rank of the run has written with `write_heartbeat` is visible here."""
        with self._converted_errors("list"):
            return f"live.{run}" in self._list(self.path)

    def remove_heartbeat(self, run: str) -> None:
        """Remove the heartbeat of a run, and then the notes of its rescue."""
        with self._converted_errors(f"remove live.{run}"), contextlib.suppress(FileNotFoundError):
            self._fs.rm_file(f"{self.path}/live.{run}")
        self._discard(f"{self.path}/ending.{run}")
        with contextlib.suppress(Exception):  # there are none, or a host that is still adding one removes them all
            if self._is_local:
                _remove_local(f"{self.path}/rescue.{run}")
            elif self.rescue_notes(run):
                self._remove_directory(f"{self.path}/rescue.{run}")

    # ---- dead runs ----

    def announce_end(self, run: str) -> None:
        """Tell the hosts of a run that Slurm is ending its batch job. The note goes with the heartbeat."""
        with self._converted_errors(f"write ending.{run}"):
            self._fs.pipe_file(f"{self.path}/ending.{run}", b"ending\n")
        if not self.sees_heartbeat(run):
            self._discard(f"{self.path}/ending.{run}")

    def is_end_announced(self, run: str) -> bool:
        """Return whether `announce_end` has been called."""
        return f"ending.{run}" in self._file_names(own=True)

    def rescue_notes(self, run: str) -> Mapping[str, object]:
        """Return the names of the notes of a rescue, each with a description that changes whenever it is written."""
        with self._converted_errors(f"list rescue.{run}"):
            return self._entries(f"{self.path}/rescue.{run}")

    def rescue_note(self, run: str, note: str) -> bytes:
        """Return a note of a rescue; empty if there is none."""
        with self._converted_errors(f"read {note} of rescue.{run}"), contextlib.suppress(FileNotFoundError):
            self._refresh(f"rescue.{run}")
            return self._read(f"{self.path}/rescue.{run}/{note}", _MOST_MANIFEST, checks_owner=True)
        return b""

    def put_rescue_note(self, run: str, note: str, content: bytes, *, replaces: bool = True) -> None:
        """Write a note of a rescue. It is not synced, since it is useless after a crash.

        Parameters
        ----------
        replaces
            If False, an existing note stays. Of several writers at the same moment exactly one wins in a directory,
            where ``link`` is atomic even over NFS, and on S3. In another kind of store the last one may.
        """
        directory = f"{self.path}/rescue.{run}"
        path, draft = f"{directory}/{note}", f"{directory}/{note}.{secrets.token_hex(4)}.part"
        with self._converted_errors(f"write {note} of rescue.{run}"):
            if not self._is_local:
                if replaces or not self.rescue_note(run, note):
                    self._make(directory)
                    (self._put_bytes if replaces else self._put_if_absent)(path, content)
                return
            # A missing directory means that the user has deleted the job, or that the rescue is over.
            with contextlib.suppress(FileNotFoundError):
                with contextlib.suppress(FileExistsError):
                    os.mkdir(directory, 0o700)
                with open(draft, "xb") as stream:
                    stream.write(content)
                with contextlib.suppress(FileExistsError):
                    (os.replace if replaces else os.link)(draft, path)
                self._discard(draft)

    # ---- files ----

    def _file(self, name: Name, file: str) -> str:
        return f"{self.path}/{name}/{file}"

    def _read(self, path: str, most: int, *, checks_owner: bool = False) -> bytes:
        """Return the content of a small file, from one request. A file of s3fs refuses to read what was replaced."""
        if not self._is_local:
            return bytes(self._fs.cat_file(path))[:most]
        with (self._open if checks_owner else self._open_file)(path) as stream:
            return bytes(stream.read(most))

    def _open(self, path: str) -> Any:
        """Open a file for reading. Raises CheckpointDamaged if it belongs to a user who is not trusted."""
        stream = self._open_file(path)
        if self._is_local and not self._trusting:
            user = os.fstat(stream.fileno()).st_uid
            if user != self.owner:
                stream.close()
                raise CheckpointDamaged(
                    f"it belongs to user {user_name(user)}; to resume from files of other users, set resume='require'"
                )
        return stream

    def _open_file(self, path: str) -> Any:
        """Open a file for reading. A pipe that another user has put there does not count, and nobody waits for it."""
        if not self._is_local:
            self._fs.invalidate_cache(path)  # an earlier listing may lack the file, or describe another version
            return self._fs.open(path, "rb")
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            os.close(descriptor)
            raise FileNotFoundError(f"{path} is not a regular file")
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_SEQUENTIAL)  # the disk reads on while we compute checksums
        return open(descriptor, "rb")

    def _refresh(self, name: Name | str) -> None:
        """Forget which files of a checkpoint were missing. NFS does when their directory is opened: see nfs(5)."""
        if self._is_local:
            os.close(os.open(f"{self.path}/{name}", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
        else:
            self._fs.invalidate_cache(f"{self.path}/{name}")

    def _files(self, name: Name) -> Iterable[str]:
        """Return the names of the files of a checkpoint. `_list` would ask a local filesystem about each one."""
        return os.listdir(f"{self.path}/{name}") if self._is_local else self._list(f"{self.path}/{name}")

    def _list(self, directory: str) -> Mapping[str, int | None]:
        return {name: entry.get("size") for name, entry in self._entries(directory).items()}

    def _entries(self, directory: str) -> Mapping[str, Mapping[str, Any]]:
        if self._is_local:
            return {} if os.path.isfile(directory) else _local_entries(directory)
        self._fs.invalidate_cache(directory)
        try:
            entries = self._fs.ls(directory, detail=True)
        except FileNotFoundError:
            return {}
        return {PurePosixPath(str(entry["name"])).name: entry for entry in entries}

    def _make(self, directory: str) -> None:
        if self._is_local:
            for made, mode in ((self._base or "/", 0o777), (self.path, 0o700), (directory, 0o700)):
                try:
                    if not os.path.isdir(made):
                        os.makedirs(made, mode)
                except OSError:  # another host may have been faster
                    if not _appears(made):
                        raise
        elif not self._has_objects:  # there it would create the bucket, and need rights on all of it
            self._fs.makedirs(directory, exist_ok=True)

    def _create(self, path: str) -> Any:
        try:
            return self._fs.open(path, "wb")
        except FileNotFoundError:
            self._make(os.path.dirname(path))
            return self._fs.open(path, "wb")

    def _put(self, path: str, fill: Callable[[Any], bool], *, is_long: bool = False) -> bool:
        """Write a file that appears only when it is complete, and only if `fill` returns True."""
        if self._has_objects:
            return self._upload(path, fill)
        draft = f"{path}.{secrets.token_hex(4)}.part"
        try:
            with self._create(draft) as stream:
                good = fill(WriteBehind(stream) if self._is_local and is_long else stream)
                if self._is_local:
                    stream.flush()
                    os.fsync(stream.fileno())
        except BaseException:
            self._discard(draft)
            raise
        if good:
            self._rename(draft, path)
        else:
            self._discard(draft)
        return good

    def _upload(self, path: str, fill: Callable[[Any], bool]) -> bool:
        """Do the same as `_put` in a store of objects. Closing a file publishes it, so a bad one is not closed."""
        stream, is_published = self._fs.open(path, "wb"), False
        try:
            if fill(stream):
                stream.close()
                is_published = True
        finally:
            if not is_published:
                with contextlib.suppress(Exception):  # the store may be the reason
                    stream.discard()
                stream.closed = True  # else it is closed when it is collected
        return is_published

    def _put_bytes(self, path: str, content: bytes) -> None:
        def fill(stream: Any) -> bool:
            stream.write(content)
            return True

        self._put(path, fill)
        self._sync(os.path.dirname(path))

    def _put_if_absent(self, path: str, content: bytes) -> None:
        if self._has_objects:
            with contextlib.suppress(Exception):  # it exists, or the store or its library has no conditional writes
                self._fs.pipe_file(path, content, mode="create")
        self._fs.invalidate_cache(path)
        if not self._fs.exists(path):
            self._put_bytes(path, content)

    def _rename(self, draft: str, path: str) -> None:
        if self._is_local:
            os.replace(draft, path)
        else:
            with contextlib.suppress(FileNotFoundError):
                self._fs.rm_file(path)
            self._fs.mv(draft, path)

    def _sync(self, directory: str) -> None:
        if not self._is_local:
            return
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def _discard(self, draft: str) -> None:
        with contextlib.suppress(Exception):
            self._fs.rm_file(draft)

    @contextlib.contextmanager
    def _converted_errors(self, doing: str) -> Iterator[None]:
        """Convert any exception of a filesystem to a CheckpointError that names the store and the operation."""
        try:
            yield
        except TaskgraphError:
            raise
        except Exception as error:
            raise _failure(self.url, doing, error) from error


def _failure(url: str, doing: str, error: Exception) -> CheckpointError:
    lasts = isinstance(error, _LASTING) or (isinstance(error, OSError) and error.errno in _LASTING_NUMBERS)
    kind = CheckpointError if lasts else CheckpointUnavailable
    return kind(f"{url}: cannot {doing}: {type(error).__name__}: {error}")


def _local_entries(directory: str) -> dict[str, dict[str, int]]:
    """List a directory that other hosts are changing. What they remove meanwhile is left out."""
    for tries_left in reversed(range(_READS)):
        try:
            names = os.listdir(directory)
            break
        except FileNotFoundError:
            if not _appears(directory) or not tries_left:
                return {}
        except OSError as error:
            if error.errno != errno.ESTALE or not tries_left:
                raise
    entries = {}
    for name in names:
        try:
            status = os.stat(f"{directory}/{name}")
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ESTALE, errno.ELOOP):
                raise
        else:
            entries[name] = {"size": status.st_size, "uid": status.st_uid, "mtime": status.st_mtime_ns}
    return entries


def _appears(path: str) -> bool:
    """Return whether a missing path exists after all. NFS remembers an absence until the parent is opened: nfs(5)."""
    parent = os.path.dirname(path)
    if parent != path and (os.path.isdir(parent) or _appears(parent)):
        with contextlib.suppress(OSError):  # we may be allowed to enter it, but not to read it
            os.close(os.open(parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
    return os.path.exists(path)


def _remove_local(checkpoint: str) -> None:
    """Remove the directory of a checkpoint, the manifest first. No link that another user has put there is followed."""
    directory = os.open(checkpoint, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(MANIFEST, dir_fd=directory)
    finally:
        os.close(directory)
    shutil.rmtree(checkpoint)


def user_name(number: int) -> str:
    """Return the name of a user of this machine, or the number if the user has no name."""
    try:
        return pwd.getpwuid(number).pw_name
    except KeyError:
        return str(number)


def jobs_at(url: str) -> list[str]:
    """Return the names of the jobs that have checkpoints at a URL, or are running and will write some."""
    place, entries = locate(url, os.environ), set[str]()
    place.fs.invalidate_cache()
    for path in (place.path or "/", *filter(None, [place.former])):
        try:
            entries.update(PurePosixPath(str(entry)).name for entry in place.fs.ls(path, detail=False))
        except FileNotFoundError:
            continue
        except Exception as error:
            raise _failure(place.shown, "list", error) from error
    stores = [CheckpointStore(url, job) for job in sorted(entries) if JOB_NAME.fullmatch(job)]
    return [store.job for store in stores if store.names() or store.heartbeats()]
