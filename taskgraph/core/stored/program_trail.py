"""Record the order in which a program has run its jobs, and which files its driver has used between them.

Whether a job needs an output that is gone depends on what the program did with that file after the job
(`taskgraph.core.stored.job_files`). So each job gets a note on the driver's code that followed it, with a link to
the next job.
"""

from __future__ import annotations

import os
import sys
from dataclasses import replace

from taskgraph.config import Config
from taskgraph.core.checkpoints.place import anchored
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.protocol.job_facts import JobLink, JobNote
from taskgraph.core.protocol.paths import listed
from taskgraph.core.stored import file_notes
from taskgraph.core.system.file_use import FILE_USE, Accesses
from taskgraph.core.system.fingerprints import stamp_of
from taskgraph.core.system.invocation import shown, without_scratch
from taskgraph.core.system.libraries import imported_libraries
from taskgraph.core.system.origin import source_files
from taskgraph.data_classes import NamedTuple
from taskgraph.notices import say
from taskgraph.texts import without_login

AFTER = "after"
"""The name of the note on what has followed a job."""


class Visit(NamedTuple):
    """A job that this program has started. If it returns stored results, `after` is the stored run's `AFTER` note."""

    store: CheckpointStore
    place: str
    origin: str
    directory: str
    after: JobNote

    @classmethod
    def of(cls, config: Config, store: CheckpointStore, origin: str, after: JobNote) -> Visit:
        """Describe a job that is starting."""
        return cls(store, without_login(anchored(str(config.checkpoint), os.getcwd())), origin, os.getcwd(), after)

    def link_to(self, following: Visit, between: Accesses) -> None:
        """Record which job has followed this one, and what the driver has done in between."""
        place = "" if following.place == self.place else following.place
        if self.store.names():  # else the program has removed its checkpoints
            self._put_after(between, JobLink(place, following.store.job, following.origin))

    def end_program(self, *, has_failed: bool) -> None:
        """Record that the program has ended after this job. A failed program keeps its old link to the next job."""
        self._put_after(FILE_USE.turn(), self.after.next if has_failed else None)
        others = [path for path, (_, stamp) in FILE_USE.forgone.items() if stamp and stamp == stamp_of(path)]
        if others and not has_failed:
            say(
                f"{listed(map(shown, others))}: the content is that of a job which this run has left out. Run the same "
                f"command again to get that of job {FILE_USE.forgone[others[0]][0]!r}"
            )

    def _put_after(self, accesses: Accesses, link: JobLink | None) -> None:
        note = file_notes.note_of_outputs(accesses)
        # A driver that deletes the job's files finds none if the job has returned. Keep them listed as removed.
        removed = {path for path in self.after.replaced if not self.after.outputs.get(path) and not stamp_of(path)}
        note = replace(note, replaced=note.replaced | removed, next=link)
        if note != JobNote() or self.after != JobNote():
            stored = file_notes.dated(replace(note, is_after=True), self.directory)
            self.store.records.put_note(self.origin, AFTER, stored)


def note_of_program() -> JobNote:
    """Describe all that this process has read and written, for ``taskgraph run``, which may skip the whole script."""
    whole, modules = FILE_USE.earlier, [path for _, path in source_files(list(sys.modules))]
    note = file_notes.with_inputs(file_notes.note_of_outputs(whole), whole, modules, file_notes.HASHED_BY_EACH)
    return replace(note, libraries=imported_libraries()).with_paths(without_scratch)
