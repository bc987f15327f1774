"""Detect that the driver or `init` has emptied a file that ``on_commit`` writes, when they ran again.

An emptied file is a *suspect* if the job continues from a boundary after 0. We know that it has lost results once an
``on_commit`` call appends to it, or if such a call wrote it and none has rewritten it by the end. The call may run on
another rank. So each rank posts the files that its calls write on the board, and a rank with suspects reads these
notes.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Collection, Iterable

from taskgraph.core.definition import Board
from taskgraph.core.protocol.paths import listed
from taskgraph.core.stored.wording import lost_state
from taskgraph.core.system.file_use import mapped_files
from taskgraph.core.system.fingerprints import digest_of_file
from taskgraph.core.system.invocation import shown
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch
from taskgraph.state.emptied_files import MOST_FILES, OldContent, take_emptied, watch_commits
from taskgraph.state.gaps import Gap

_SUBJECT = "files"


class CommittedFiles:
    """Tracks the files that ``on_commit`` calls write, as far as one rank knows them."""

    def __init__(self, board: Board | None, *, is_strict: bool) -> None:
        self._board, self._is_strict = board, is_strict
        self._own: dict[str, bool] = {}
        self._of_others: dict[str, bool] = {}
        """For each path that other ranks write, whether their calls append to it. `_own` is the same for this rank."""
        self._suspects: dict[str, OldContent] = {}
        self._lost: dict[str, str | None] = {}
        self._emptied: dict[str, OldContent] = {}
        self._num_posted = self._looks = 0

    def begin(self, boundary: Epoch) -> None:
        """Check the files that were emptied before this generation began."""
        watch_commits(self._on_commit)
        emptied = take_emptied()
        if not boundary:  # all calls are still to come
            self._suspects.clear()
            return
        self._emptied = emptied
        for path, old in emptied.items():
            if path not in self._suspects and old.is_lost():
                self._suspects[path], old.left = old, digest_of_file(path)
        self._looks = 0
        if self._suspects and self._board is not None:
            self._take_notes(self._board.before_relaunch(_SUBJECT))
        self._ask(waits=True)

    def refuse_emptied_arrays(self, mappings_read: Callable[[], Collection[str]]) -> None:
        """Raise `UsageError` if the tasks would go on reading a mapped array that was emptied before `begin`."""
        emptied, self._emptied = self._emptied, {}
        mapped = mapped_files() if emptied else ()
        by_real_path = {real: old for path, old in emptied.items() if (real := os.path.realpath(path)) in mapped}
        # When the command is repeated after this error, emptying the file once more loses nothing.
        lost = {real: old for real, old in by_real_path.items() if old.is_lost() or old.was_rescued()}
        if lost and (read := [lost[real] for real in sorted(lost.keys() & mappings_read())]):
            for old in read:
                if not old.was_rescued():
                    old.rescue()
            raise UsageError(
                f"{lost_state(shown(old.path) for old in read)}. Then put the copy FILE.old-* back, if there is one, "
                "or start from scratch with resume='never'"
            )

    def look(self) -> None:
        """Exchange notes. The intervals double, since a job may write a new file in each epoch, or keep a suspect."""
        if len(self._own) >= 2 * self._num_posted:
            self._post()
        self._looks += 1
        self._ask(waits=False, fetches=self._looks.bit_count() == 1)

    def last_look(self) -> None:
        """Judge the remaining suspects, after the last call."""
        self._post()
        self._ask(waits=True)
        for path, old in list(self._suspects.items()):
            if (path in self._own or path in self._of_others) and digest_of_file(path) == old.left:
                self._convict(path)
        self._suspects.clear()

    def close(self) -> None:
        """Stop watching, and post the complete list before the other ranks build their tasks."""
        watch_commits(None)
        self._post()

    def findings(self) -> list[Gap]:
        """Return a gap for the files that have turned out to be lost since the last call, if there are any."""
        if not self._lost:
            return []
        # The job is about to end, and their old content would be lost.
        for path in list(self._suspects) if self._is_strict else ():
            self._convict(path)
        lost, self._lost = self._lost, {}
        why = (
            "missing what on_commit had written: init or the driver has emptied the file, and both run again after a "
            "failure and on a resume"
        )
        kept = [shown(place) for place in lost.values() if place is not None]
        remedy = "Create the file in a call of on_commit in epoch 0, or only if it does not exist"
        if kept:
            remedy = f"The old content is in {listed(kept)}. {remedy}"
        return [Gap(listed(map(shown, lost)), why, remedy)]

    def _on_commit(self, path: str, replaces: bool) -> None:
        if path in self._own or len(self._own) < MOST_FILES:
            self._own[path] = not replaces
        if replaces:
            self._suspects.pop(path, None)
        elif path in self._suspects:
            self._convict(path)

    def _post(self) -> None:
        if self._board is not None and len(self._own) > self._num_posted:
            self._num_posted = len(self._own)
            self._board.post({_SUBJECT: json.dumps(self._own).encode()})

    def _ask(self, *, waits: bool, fetches: bool = True) -> None:
        if self._suspects and self._board is not None:
            if fetches:
                self._board.fetch([_SUBJECT])
            if waits:
                self._board.wait()
            self._take_notes(self._board.answers(_SUBJECT) or ())
        for path in [path for path in self._suspects if self._own.get(path) or self._of_others.get(path)]:
            self._convict(path)

    def _take_notes(self, notes: Iterable[bytes]) -> None:
        for note in notes:
            self._of_others |= {path: adds for path, adds in json.loads(note).items() if path in self._suspects}

    def _convict(self, path: str) -> None:
        if (old := self._suspects.pop(path)).is_lost():
            self._lost[path] = old.rescue()
