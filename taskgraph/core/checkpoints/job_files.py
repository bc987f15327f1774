"""Compare the files and libraries of a stored job with those that are there now.

A job does this before it returns its results, and ``taskgraph run`` before it skips a script.

The program itself may have changed a job's files afterwards, as when each job overwrites ``latest.npy``. If that made
the job compute again, a long study would never get past it. So the notes of each job name the next one, and a
difference is judged by the first thing that the program did with the file after the job:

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
from taskgraph.core.system.file_digests import shown
from taskgraph.core.system.file_use import FILE_USE, is_listed, names_in
from taskgraph.core.system.fingerprints import FileFingerprint, is_still_there, is_unchanged, stamp_of
from taskgraph.core.system.invocation import with_scratch, without_scratch
from taskgraph.core.system.libraries import has_build


class JobFiles:
    """The files of a stored job. The methods return phrases for the user, and raise the errors of the store.

    Parameters
    ----------
    directory
        The working directory that takes the place of the job's, since a study may have been moved or copied.

    Attributes
    ----------
    during, after
        What the ranks have noted of the job, and what the driver has done up to the next one. Their paths are today's.
    """

    def __init__(self, store: CheckpointStore, notes: Iterable[JobNote], facts: JobFacts, directory: str) -> None:
        self._store, self._facts = store, facts
        self._place = partial(_today, old=facts.directory, new=directory)
        self.during, self.after = _split(
            one.with_paths(partial(_today, old=one.directory, new=directory)) for one in notes
        )
        self._later, self._seen = [self.after], set[str]()

    @classmethod
    def of(cls, store: CheckpointStore, manifest: Manifest, directory: str) -> JobFiles:
        """Read the notes of the job that has written a checkpoint."""
        notes = ask(store, partial(store.records.notes, manifest.origin))
        files = cls(store, notes, manifest.facts or JobFacts(), directory)
        files._seen.add(manifest.origin)  # a later run may have had the jobs in another order
        return files

    def changed_inputs(self, *, with_transient: bool = True) -> list[str]:
        """Compare what the tasks have read or listed, and the files that ``inputs=`` names."""
        note = self.during
        ignored = {*note.outputs, *(() if with_transient else note.transient)}
        paths = _changed({path: one for path, one in note.files.items() if path not in ignored})
        paths += [path for path in _changed(note.named) if not self._is_written(path)]
        return _phrases(paths) + list(self._changed_listings())

    def changed_driver_files(self) -> list[str]:
        """Compare the files that were read before the job."""
        paths = _changed({self._place(path): one for path, one in self._facts.files.items()})
        return _phrases(path for path in paths if not self._is_written(path))

    def changed_software(self, loaded: Mapping[str, str]) -> list[str]:
        """Compare sources and libraries. `loaded` has the digests of the sources as this process has imported them."""
        libraries = {**self.during.libraries, **self._facts.libraries}
        others = [f"the library {name} differs" for name, one in libraries.items() if not has_build(name, *one)]
        return _phrases(self._place(path) for path in self._facts.sources if self.is_edited(path, loaded)) + others

    def is_edited(self, source: str, loaded: Mapping[str, str]) -> bool:
        """Return whether one of the job's sources has changed, given its stored path."""
        path, digest = self._place(source), self._facts.sources.get(source, "")
        return loaded.get(path, digest) != digest or not is_unchanged(path, digest)

    def lost_outputs(self) -> list[str]:
        """Name the outputs without which the job cannot return."""
        return _losses(path for path, is_lost in self._differing_outputs.items() if is_lost)

    def forgone_outputs(self) -> list[str]:
        """Return the paths of the outputs that are gone, and that the program has not needed."""
        return [path for path, is_lost in self._differing_outputs.items() if not is_lost]

    def removed_outputs(self) -> list[str]:
        """Name the outputs of an unfinished job that someone has removed or cut short.

        The job may have gone on after its last note. So a file that it replaces may have any content, and may even be
        missing if the job could be one that keeps only its latest files.
        """
        note, found = self.during, []
        keeps_all = len(note.outputs) > 1 and all(note.outputs.values())
        for path, stored in note.outputs.items():
            is_log = path not in note.replaced and path not in note.updated
            if stored and not _is_in_scratch(path):
                found += [path] * (not is_still_there(path, stored) if is_log else keeps_all and not stamp_of(path))
        return _losses(found)

    @cached_property
    def _differing_outputs(self) -> dict[str, bool]:
        differing = (path for path, one in self.during.outputs.items() if one and not is_still_there(path, one))
        return {path: is_lost for path in differing if (is_lost := self._is_lost(path)) is not None}

    def _is_lost(self, path: str) -> bool | None:
        """Apply the table to an output that differs. Return None if it is there, within a file that has grown."""
        size, is_used = None, False
        for note in self._afterwards():
            is_used = is_used or path in note.used or any(is_listed(path, listing) for listing in note.listed)
            if path in note.replaced:
                return is_used
            if (updated := FileFingerprint.decode(note.outputs.get(path, ""))) and path in note.updated:
                size = updated.stamp.size
        stamp = stamp_of(path)
        if size is not None and stamp is not None and stamp.size >= size and not FILE_USE.earlier.written.get(path):
            return None
        return is_used or not _is_in_scratch(path)

    def _changed_listings(self) -> Iterator[str]:
        for listing, names in self.during.listings.items():
            for name in sorted(set(names).symmetric_difference(names_in(listing))):
                path = os.path.join(os.path.dirname(listing), name)
                if not (f"{self._store.path}/".startswith(f"{path}/") or self._is_written(path)):
                    yield f"{shown(path)} {'is gone' if name in names else 'is new'}"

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
    """Return where a stored path leads now, given the working directory of then and of now."""
    path, old = with_scratch(stored), with_scratch(old)
    if old in ("", new) or not os.path.isabs(path):
        return path
    moved = os.path.normpath(os.path.join(new, relative := os.path.relpath(path, old)))
    return moved if not relative.startswith("../") or os.path.exists(moved) else path


def _is_in_scratch(path: str) -> bool:
    return without_scratch(path).startswith("$")


def _changed(fingerprints: Mapping[str, str]) -> list[str]:
    return [path for path, one in fingerprints.items() if not is_unchanged(path, one, is_copy=_is_in_scratch(path))]


def _losses(paths: Iterable[str]) -> list[str]:
    return [f"its output {shown(path)} {'has changed' if stamp_of(path) else 'is missing'}" for path in paths]


def _phrases(paths: Iterable[str]) -> list[str]:
    return [f"{shown(path)} has changed" for path in dict.fromkeys(paths)]
