"""Compare the files and libraries of a stored job with those that exist now.

A job does this before it resumes or returns its results, and ``taskgraph run`` does it before it skips a script.

The program itself may have changed a job's files after the job, as when each job overwrites ``latest.npy``. If that
made the job compute again, a long study would never get past it. So the notes of each job link to the next job, and a
difference is judged by the first thing that the program did with the file after the job. A *lost* output makes the job
compute again. A *forgone* output does not, and `FileUse` raises an error if the program then tries to read it.

=============================  ===================================  ===========================================
afterwards the program has     an output that differs               a file that the driver has read or named
=============================  ===================================  ===========================================
read it, or listed its folder  is lost: the program needs it        counts, unless it was also written
replaced or removed it         is *forgone*                         is no input
updated it in place            is there, unless it has shrunk       is no input
not touched it                 is lost, except in a scratch folder  counts
=============================  ===================================  ===========================================
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property, partial
from itertools import chain

from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.checkpoints.time_limits import ask
from taskgraph.core.protocol.checkpoints import Manifest
from taskgraph.core.protocol.job_facts import JobFacts, JobLink, JobNote, merged
from taskgraph.core.stored.differences import JobDifference, JobPart, Phrase
from taskgraph.core.system.file_clock import latest
from taskgraph.core.system.file_use import FILE_USE, is_listed, names_in
from taskgraph.core.system.fingerprints import FileFingerprint, is_still_there, is_unchanged, stamp_of
from taskgraph.core.system.invocation import shown, with_scratch, without_scratch, working_directory
from taskgraph.core.system.libraries import has_build
from taskgraph.core.system.volatile import is_credential_file

Digests = Mapping[str, str] | None


class JobFiles:
    """The files of a stored job. The methods raise `CheckpointError` if the store fails.

    Parameters
    ----------
    directory
        `file_notes.directory_of` this job. It replaces that of the notes, since a study may have been moved or copied.
    loaded
        The digests of the modules that this process has imported, by path.

    Attributes
    ----------
    during, after
        The merged notes on the job itself, and on what the driver did between this job and the next. Their paths are
        translated to the current working directory and scratch directory.
    """

    def __init__(
        self, store: CheckpointStore, notes: Iterable[JobNote], facts: JobFacts, directory: str, loaded: Digests = None
    ) -> None:
        self._store, self._facts, self._loaded = store, facts, loaded or {}
        self._place = partial(_today, old=facts.directory, new=working_directory())
        self.during, self.after = _split(
            one.with_paths(partial(_today, old=one.directory, new=directory)) for one in notes
        )
        self._later, self._seen = [self.after], set[str]()

    @classmethod
    def of(cls, store: CheckpointStore, manifest: Manifest, directory: str, loaded: Digests = None) -> JobFiles:
        """Read the notes of the job that has written a checkpoint."""
        notes = ask(store, partial(store.records.notes, manifest.origin))
        files = cls(store, notes, manifest.facts, directory, loaded)
        files._seen.add(manifest.origin)  # the links may form a cycle, if a later run had another order of jobs
        return files

    def changed_inputs(
        self, *, with_transient: bool = True, with_listings: bool = True, since: float = 0.0
    ) -> list[JobDifference]:
        """Compare the files that the tasks have read or listed, and those that ``inputs=`` names.

        If a time is given, a difference counts only if the file exists and was changed `since` then.
        """
        note = self.during
        # The source counts by the code that the tasks reach, also if the program reads it, as for a log.
        ignored = {
            *note.outputs,
            *(() if with_transient else (*note.transient, *map(self._place, self._facts.sources))),
        }
        paths = _changed({path: one for path, one in note.files.items() if path not in ignored})
        changes = dict.fromkeys([*paths, *self._changed_named()], Phrase.CHANGED)
        # A job that was killed may have written further files into its folders since its last note.
        folders = () if with_transient else set(map(os.path.dirname, note.outputs))
        listings = self._changed_listings() if with_listings else ()
        changes |= {path: how for path, how in listings if os.path.dirname(path) not in folders}
        recent = (path for path in changes if not since or _is_newer(path, since))
        return [JobDifference(JobPart.TASK_FILES, shown(path), changes[path]) for path in recent]

    def changed_named(self) -> list[JobDifference]:
        """Compare the files that ``inputs=`` names."""
        return changed_files(JobPart.TASK_FILES, self._changed_named())

    def _changed_named(self) -> list[str]:
        return [path for path in _changed(self.during.named) if not self._is_written(path)]

    def changed_driver_files(self) -> list[JobDifference]:
        """Compare the files that the driver has read before the job."""
        return changed_files(JobPart.DRIVER_FILES, self._changed_driver_paths)

    def changed_sources(self) -> list[JobDifference]:
        """Compare the program's modules."""
        return changed_files(JobPart.SOURCES, map(self._place, filter(self.is_edited, self._facts.sources)))

    def changed_libraries(self) -> list[JobDifference]:
        """Compare the libraries."""
        libraries = {**self.during.libraries, **self._facts.libraries}
        others = (f"the library {name}" for name, one in libraries.items() if not has_build(name, *one))
        return [JobDifference(JobPart.SURROUNDINGS, library, Phrase.DIFFERS) for library in others]

    def is_edited(self, source: str) -> bool:
        """Return whether one of the job's modules has changed, given its stored path."""
        path, digest, loaded = self._place(source), self._facts.sources.get(source, ""), self._loaded
        if path not in loaded:  # it may have been imported from another checkout
            others = {loaded[one] for one in loaded if _module_file(one) == _module_file(path)}
            if others := others - {one for name, one in self._facts.sources.items() if name != source}:
                return digest not in others
        return loaded.get(path, digest) != digest or not is_unchanged(path, digest)

    @cached_property
    def _changed_driver_paths(self) -> list[str]:
        paths = _changed({self._place(path): one for path, one in self._facts.files.items()})
        return [path for path in paths if not self._is_written(path)]

    def lost(self, *, is_finished: bool) -> list[str]:
        """Return the paths of the outputs that a job has lost, whether or not it has finished."""
        return self.lost_outputs() if is_finished else self._removed_outputs

    def lost_outputs(self) -> list[str]:
        """Return the paths of the outputs without which a finished job cannot return."""
        return [path for path, is_lost in self._differing_outputs.items() if is_lost]

    def forgone_outputs(self) -> list[str]:
        """Return the paths of the outputs that are gone, and that the program has not needed."""
        return [path for path, is_lost in self._differing_outputs.items() if not is_lost]

    @cached_property
    def _removed_outputs(self) -> list[str]:
        """The paths of the outputs of an unfinished job that someone has removed, cut short or emptied.

        The job may have run on after it stored its last note. So a file that the job replaces may have any content.
        Such a file may even be missing, if the job may be one that deletes its older outputs.
        """
        note, found = self.during, []
        keeps_all = len(note.outputs) > 1 and all(note.outputs.values())
        for path, stored in note.outputs.items():
            is_log = path not in note.replaced and (path not in note.updated or is_cleared(path))
            if stored and not _is_in_scratch(path):
                is_removed = not is_still_there(path, stored) if is_log else keeps_all and not stamp_of(path)
                if is_removed:
                    found.append(path)
        rolled_back = {*FILE_USE.rolled_back(found), *FILE_USE.copies(found)} if found else ()
        return [path for path in found if path not in rolled_back]

    @cached_property
    def _differing_outputs(self) -> dict[str, bool]:
        outputs = self.during.outputs
        differing = [path for path, one in outputs.items() if one and not is_still_there(path, one)]
        copies = FILE_USE.copies(differing) if differing else {}
        differing = [
            path for path in differing if not any(is_still_there(one, outputs[path]) for one in copies.get(path, ()))
        ]
        return {path: is_lost for path in differing if (is_lost := self._is_lost(path)) is not None}

    def _is_lost(self, path: str) -> bool | None:
        """Apply the module's table to an output that differs: True if lost, False if forgone, None if it is there."""
        size, is_used = None, False
        for note in self._afterwards():
            is_used = is_used or path in note.used or any(is_listed(path, listing) for listing in note.listed)
            if path in note.replaced:
                return is_used
            if (updated := FileFingerprint.decode(note.outputs.get(path, ""))) and path in note.updated:
                size = updated.stamp.size
        stamp = stamp_of(path)
        if size is not None and stamp is not None and stamp.size >= size and not is_cleared(path):
            return None
        return is_used or not _is_in_scratch(path)

    def _changed_listings(self) -> Iterator[tuple[str, Phrase]]:
        for listing, names in self.during.listings.items():
            for name in sorted(set(names).symmetric_difference(names_in(listing))):
                path = os.path.join(os.path.dirname(listing), name)
                is_of_store = f"{self._store.path}/".startswith(f"{path}/") or path.startswith(f"{self._store.path}/")
                if not (is_of_store or self._is_written(path)):
                    yield path, Phrase.GONE if name in names else Phrase.NEW

    def _is_written(self, path: str) -> bool:
        """Return whether the job or the rest of its program has written to a file, or into a directory."""
        notes = chain([self.during], self._afterwards())
        if os.path.isdir(path):
            return any(output.startswith(f"{path}/") for note in notes for output in note.outputs)
        return any(path in note.outputs for note in notes)

    def _afterwards(self) -> Iterator[JobNote]:
        """Yield what the driver and the later jobs have done, in order. Their notes are read only when needed."""
        for note in self._later:  # the list grows
            yield note
            if (link := note.next) is not None and link.origin not in self._seen:
                self._seen.add(link.origin)
                self._later += self._notes_of(link)

    def _notes_of(self, link: JobLink) -> tuple[JobNote, JobNote]:
        store = self._store.sibling(link.job, link.place)
        return _split(one.with_paths(self._place) for one in ask(store, partial(store.records.notes, link.origin)))


def _split(notes: Iterable[JobNote]) -> tuple[JobNote, JobNote]:
    found = list(notes)
    return merged(one for one in found if not one.is_after), merged(one for one in found if one.is_after)


def _today(stored: str, old: str, new: str) -> str:
    """Translate a stored path to this run, given the `old` and the `new` working directory."""
    path, old = with_scratch(stored), with_scratch(old)
    if old in ("", new) or not os.path.isabs(path):
        return path
    moved = os.path.normpath(os.path.join(new, relative := os.path.relpath(path, old)))
    return moved if not relative.startswith("../") or os.path.exists(moved) else path


def _module_file(path: str) -> str:
    """Return the end of a source file's path that names its module."""
    return "/".join(path.split("/")[-2 if path.endswith("/__init__.py") else -1 :])


def _is_newer(path: str, time: float) -> bool:
    return (stamp := stamp_of(path)) is not None and latest(stamp.changed) > time * 1e9


def _is_in_scratch(path: str) -> bool:
    return without_scratch(path).startswith("$")


def _changed(fingerprints: Mapping[str, str]) -> list[str]:
    paths = (path for path, one in fingerprints.items() if not is_unchanged(path, one, is_copy=_is_in_scratch(path)))
    return [path for path in paths if not is_credential_file(path)]


def is_cleared(path: str) -> bool:
    """Return whether this process has removed or emptied a file before the current job."""
    return FILE_USE.earlier.written.get(path, False)


def losses(paths: Iterable[str]) -> Iterator[JobDifference]:
    """Yield the difference for each lost output."""
    for path in paths:
        phrase = Phrase.OUTPUT_CHANGED if stamp_of(path) else Phrase.OUTPUT_MISSING
        yield JobDifference(JobPart.OUTPUTS, shown(path), phrase)


def changed_files(source: JobPart, paths: Iterable[str]) -> list[JobDifference]:
    """Return the difference for each file that has changed."""
    return [JobDifference(source, shown(path), Phrase.CHANGED) for path in dict.fromkeys(paths)]
