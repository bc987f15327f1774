"""What a store records about a job beside its checkpoints: notes, a check's result, replays."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Container
from functools import partial
from typing import Any

from taskgraph.core.checkpoints.default_folder import DEFAULT_FOLDER
from taskgraph.core.checkpoints.store_files import MOST_BYTES, StoreFiles
from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.job_facts import FreshStart, JobNote, LatestRun
from taskgraph.ids import TaskId

LATEST = "latest.json"
_VERDICT = "verdict.json"
_RUN = re.compile(r"[0-9a-f]{16}")


class JobRecords:
    """The records of one job."""

    def __init__(self, files: StoreFiles) -> None:
        self._files, self._path = files, files.path

    def notes(self, origin: str) -> list[JobNote]:
        """Return what `put_note` was given for a job. If one of the notes cannot be read, none counts."""
        directory = f"{self._path}/notes.{origin}"
        with (
            self._files.converted_errors("read the notes of a job"),
            contextlib.suppress(ValueError, FileNotFoundError),
        ):
            files = [file for file in self._files.names(directory) if not file.endswith(".part")]
            return [typed_json.loads(JobNote, self._files.read(f"{directory}/{file}", MOST_BYTES)) for file in files]
        return []

    def put_note(self, origin: str, name: str, note: JobNote) -> None:
        """Store a note on a job, in place of an earlier one with this name."""
        self._put(f"notes.{origin}/{name}", typed_json.dumps(note), "store a note on the job")

    def _put(self, file: str, content: bytes, doing: str) -> None:
        path = f"{self._path}/{file}"
        if not DEFAULT_FOLDER.hold(path, partial(self._put, file, content, doing)):
            with self._files.converted_errors(doing):
                self._files.make(path.rpartition("/")[0])
                self._files.put_bytes(path, content)

    def keep_notes(self, origins: Container[str]) -> None:
        """Remove the notes of all other jobs."""
        for kind, _, origin in (entry.partition(".") for entry in self._files.own_entries()):
            if kind == "notes" and _RUN.fullmatch(origin) and origin not in origins:
                with self._files.converted_errors("remove old notes"), contextlib.suppress(FileNotFoundError):
                    self._files.remove_directory(f"{self._path}/notes.{origin}")

    def latest_run(self) -> LatestRun:
        """Return what `put_latest_run` was given last."""
        with self._files.converted_errors("read the latest run"), contextlib.suppress(ValueError, FileNotFoundError):
            return typed_json.loads(LatestRun, self._files.read(f"{self._path}/{LATEST}", MOST_BYTES))
        return LatestRun()

    def put_latest_run(self, run: LatestRun) -> None:
        """Record what the job's name stands for now."""
        self._put(LATEST, typed_json.dumps(run), "record the latest run")

    def fresh_start(self, key: str) -> FreshStart | None:
        """Return what `put_fresh_start` was given last for a key."""
        with self._files.converted_errors("read a note of a job"), contextlib.suppress(ValueError, FileNotFoundError):
            return typed_json.loads(FreshStart, self._files.read(f"{self._path}/afresh.{key}.json", MOST_BYTES))
        return None

    def put_fresh_start(self, key: str, request: FreshStart) -> None:
        """Store a request to the next launch of the command line with a key."""
        self._put(f"afresh.{key}.json", typed_json.dumps(request), "store a note on the job")

    def check_result(self) -> str:
        """Return the text that `put_check_result` was given last; empty if there is none."""
        with self._files.converted_errors("read the result of the last check"), contextlib.suppress(FileNotFoundError):
            return self._files.read(f"{self._path}/{_VERDICT}", MOST_BYTES, checks_owner=True).decode(errors="replace")
        return ""

    def put_check_result(self, text: str) -> None:
        """Store the result of a check of the job's program, in place of any earlier one."""
        self._put(_VERDICT, text.encode(), "store the result of the check")

    def put_replay(self, task: TaskId, epoch: int, write: Callable[[Any], object]) -> str:
        """Store the replay that a function writes to a stream. Return its path or URL."""

        def fill(stream: Any) -> bool:
            write(stream)
            return True

        file = f"task-{task}-epoch-{epoch}.replay"
        with self._files.converted_errors(f"write {file}"):
            self._files.make(self._path)
            self._files.put(f"{self._path}/{file}", fill)
        return (
            f"{self._path}/{file}"
            if self._files.is_local
            else f"{self._files.url.rstrip('/')}/{self._files.job}/{file}"
        )
