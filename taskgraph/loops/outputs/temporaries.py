"""Roll back the files and directories that the program creates with `tempfile` outside the journal's tracked paths.

The journal cannot protect these *temporaries*: they are local to a host, and a job that is stopped deletes them as it
leaves their ``with`` block. Snapshots therefore contain whatever the steps have changed in them.

After a failure, the setup code creates its temporaries again under new names, and the program's libraries and cleanup
code use the new names. So we restore each saved temporary into its new counterpart, its *successor*, and update the
paths in the program's variables. A symbolic link at the old name serves the paths that we cannot update, such as one
inside a command line. A temporary that a step created keeps its name.
"""

from __future__ import annotations

import collections
import linecache
import os
import re
import stat
import sys
import tempfile
import types
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import field
from typing import Any

from taskgraph.core.protocol.paths import listed
from taskgraph.core.system.file_clock import wait_until_distinct
from taskgraph.core.system.origin import frame_of_program
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.loops.outputs import reasons
from taskgraph.loops.outputs.file_tree import FileTree, Listing, remove, scan
from taskgraph.loops.outputs.records import is_within
from taskgraph.loops.outputs.written_files import MOST_BYTES
from taskgraph.state.registry.gaps import Gap, note_gap

_MOST_LINKS = 100


class SavedTemporary(NamedTuple):
    """A temporary file or directory at a boundary. Snapshots store it as a plain tuple.

    Attributes
    ----------
    path
        Its real path, with symbolic links resolved.
    name
        The path that `tempfile` returned to the program.
    origin, is_direct, earlier
        As in `_Temporary`.
    tree
        Its content, a `FileTree` as a plain tuple. None if it has too many files.
    """

    path: str
    name: str
    origin: tuple[str, int] | None
    is_direct: bool
    earlier: tuple[str, ...]
    tree: tuple[Any, ...] | None


@dataclass(slots=True)
class _Temporary:
    """A temporary file or directory of this process.

    Attributes
    ----------
    name
        The path that `tempfile` returned to the program.
    origin
        Identifies the temporary across launches: the line of setup code that created it, and the number of temporaries
        that this line had created before. None if a step created it.
    is_direct
        Whether the program itself called `tempfile`. A library's temporary is saved only if the steps have changed it,
        and if its name occurs in the saved state or it was restored from an earlier launch.
    earlier
        Its paths in earlier launches.
    first
        A listing of its files when the loop began, so of what the setup code put there. None if there are too many.
    """

    name: str
    origin: tuple[str, int] | None
    is_direct: bool
    earlier: tuple[str, ...] = ()
    first: Listing | None = field(default_factory=dict)


class Temporaries:
    """The temporaries of this process. Paths for which `follows` returns True are left to the journal."""

    def __init__(self, follows: Callable[[str], bool]) -> None:
        self._follows = follows
        self._made: dict[str, _Temporary] = {}
        self._calls = collections.Counter[str]()
        self._links: list[str] = []
        self._pid, self._prunes_at = os.getpid(), 0

    def __contains__(self, path: str) -> bool:
        """Return whether the real `path` is, or lies inside, a temporary that the program itself has created."""
        return bool(self._made) and any(one.is_direct for one in self._around(path))

    def _around(self, path: str) -> Iterable[_Temporary]:
        while path:
            if path in self._made:
                yield self._made[path]
            path = path.rpartition("/")[0]

    def hear(self, event: str, arguments: tuple[Any, ...], *, is_setup: bool) -> None:
        """Handle an audit event: if `tempfile` is about to create a file or directory, register it."""
        if not (event == "os.mkdir" or (event == "open" and arguments[2] & os.O_EXCL)):
            return
        if (caller := _caller_of_tempfile()) is None or (program := frame_of_program()) is None:
            return
        if len(self._made) > self._prunes_at:
            self._prune()
        name = os.path.abspath(os.fsdecode(arguments[0]))
        path, origin = os.path.realpath(name), None
        if is_setup:  # use the line's text, because an edit can change its number
            line = linecache.getline(program.f_code.co_filename, program.f_lineno).strip()
            place = f"{event} by {caller.f_code.co_name} in {line}"
            origin, self._calls[place] = (place, self._calls[place]), self._calls[place] + 1
        if is_setup or path not in self:
            self._made[path] = _Temporary(name, origin, caller is program)

    def _prune(self) -> None:
        for path in list(self._made):
            if self._follows(path) or not os.path.lexists(path):
                self._made.pop(path, None)
        self._prunes_at = 2 * len(self._made) + 100

    def begin_loop(self) -> None:
        """List the files that the setup code has put into its new temporaries, so that snapshots can omit them."""
        self._prune()
        for path, one in list(self._made.items()):
            if one.origin is not None and one.first == {}:
                one.first = scan(path, self._made)
                wait_until_distinct(stamp for _, size, stamp in (one.first or {}).values() if size)

    def take(self, is_in_state: Callable[[str], bool], mapped: Collection[str]) -> tuple[tuple[Any, ...], ...]:
        """Return the temporaries for a snapshot, each a `SavedTemporary` as a plain tuple.

        Parameters
        ----------
        is_in_state
            Returns whether a file name occurs in the snapshot's variables.
        mapped
            Memory-mapped files. The snapshot already has them as arrays, so it loses nothing if they do not fit here.
        """
        self._prune()
        found, room = [], MOST_BYTES
        for path, one in list(self._made.items()):
            if not (one.is_direct or one.earlier or is_in_state(os.path.basename(path))):
                continue
            tree = None
            if one.first is not None and (now := scan(path, self._made)) is not None:
                tree = FileTree.take(path, one.first, now, room)
                room -= tree.nbytes
                _note_unsaved([file for file in tree.omitted(path) if file not in mapped])
            elif one.first is not None:  # the steps have made too many files
                _note_unsaved([path])
            if one.is_direct or (tree and (tree.changed or tree.removed)):
                found.append(SavedTemporary(path, one.name, one.origin, one.is_direct, one.earlier, tree and (*tree,)))
        return tuple(map(tuple, found))

    # ---- resuming ----

    def _successors(self, saved: Iterable[SavedTemporary]) -> dict[str, str]:
        paths = {one.origin: path for path, one in self._made.items() if one.origin is not None}
        return {one.path: paths[one.origin] for one in saved if one.tree and one.origin and one.origin in paths}

    def moves(self, saved: Collection[SavedTemporary]) -> dict[str, str]:
        """Map the paths of `saved` temporaries to the successors that exist so far, innermost paths first."""
        paths = self._successors(saved)
        names = {one.name: self._made[paths[one.path]].name for one in saved if one.path in paths}
        return dict(sorted((paths | names).items(), reverse=True))

    def fill(self, saved: Collection[SavedTemporary], busy: Collection[str]) -> None:
        """Restore the successors early, since the code on the way to the saved step may read them.

        The `busy` files, which are open or mapped, are left for `restore`.
        """
        paths = self._successors(saved)
        for one in saved:
            if one.path in paths:
                self._restore(one, paths[one.path], set(busy), ())

    def restore(
        self,
        saved: Collection[SavedTemporary],
        mapped: Collection[str],
        committed: Collection[str],
        moved: Callable[[str], str],
        *,
        is_copy: bool,
    ) -> dict[str, str]:
        """Restore all `saved` temporaries. Return the files that may differ from the boundary, with the reasons.

        Parameters
        ----------
        mapped
            Memory-mapped files, which are skipped because they are restored as arrays.
        committed
            The files that callbacks of `taskgraph.on_commit` have written, which are not rolled back.
        moved
            Maps a saved path to its equivalent in the temporary directory of this batch job.
        is_copy
            Whether the run's directory was copied. The original run may then still be using the saved paths.
        """
        successors, differing = self._successors(saved), {}
        targets = {one.path: successors.get(one.path) or moved(one.path) for one in saved}
        for one in saved:
            target = targets[one.path]
            if target == one.path and is_copy:
                differing[target] = reasons.ELSEWHERE
            elif _is_of_other_user(target):
                differing[target] = reasons.DISTURBED
            else:
                self._made.setdefault(target, _Temporary(moved(one.name), None, one.is_direct))
                inner = [path for path in successors if path != one.path]
                differing |= self._restore(one, target, {*mapped, *inner}, committed)
        for one in saved:
            is_inner = any(path != one.path and is_within(one.path, path) for path in successors)
            if one.path in successors and not (is_copy or is_inner):
                self._retire(one, successors[one.path])
        return differing

    def _restore(self, one: SavedTemporary, target: str, but: set[str], committed: Collection[str]) -> dict[str, str]:
        if one.tree is None:
            return {one.path: reasons.LARGE_TEMPORARY}
        # If an earlier resume failed before its first snapshot, the saved path is already a link to that launch's copy.
        source = os.devnull if _is_of_other_user(one.path) else os.path.realpath(one.path)
        tree = FileTree(*one.tree)
        kept = {path.removeprefix(source) for path in committed if is_within(path, source)}
        left = {name: status for name, status in (scan(source) or {}).items() if name in kept} if kept else {}
        tree = tree._replace(listing={**tree.listing, **left}, changed={**tree.changed, **dict.fromkeys(left)})
        differing = dict.fromkeys(tree.restore(source, target, but), reasons.LARGE_TEMPORARY)
        _note_unsaved(differing)
        return differing | {target + name: reasons.COMMITTED for name in kept}

    def _retire(self, one: SavedTemporary, successor: str) -> None:
        """Delete the old copy of a temporary, and make its paths from earlier launches links to `successor`."""
        earlier = self._made[successor].earlier = (*one.earlier, one.path)[:_MOST_LINKS]
        if not _is_of_other_user(one.path):
            remove(os.path.realpath(one.path))
        for path in earlier:
            with suppress(OSError):  # the parent directory may have been deleted when its batch job ended
                if os.path.islink(path):
                    os.unlink(path)
                os.symlink(successor, path)
                self._links.append(path)

    def remove_links(self) -> None:
        """Remove the links that `_retire` has created. Call this when the process exits."""
        while self._links and os.getpid() == self._pid:
            with suppress(OSError):
                os.unlink(self._links.pop())


def may_be_of_other_rank(path: str) -> bool:
    """Return whether a real path lies in a directory that looks like one of `tempfile`. Its maker saves all of it."""
    root = os.path.realpath(tempfile.gettempdir())
    name = path.removeprefix(f"{root}/").partition("/")[0]
    with suppress(OSError):
        return bool(re.fullmatch(".+[a-z0-9_]{8}", name)) and os.stat(f"{root}/{name}").st_mode == stat.S_IFDIR | 0o700
    return False


def _note_unsaved(paths: Collection[str]) -> None:
    """Report the job as not protected if a snapshot lacks `paths`, since a stop may delete their only copy."""
    if paths:
        why = f"too large for a snapshot, so a resume cannot restore {listed(paths)}"
        note_gap(Gap("temporary data", why, "Put it into the working directory, by passing dir='.' to tempfile"))


def _caller_of_tempfile() -> types.FrameType | None:
    """Return the frame that called `tempfile`, or None if `tempfile` did not cause the current audit event."""
    frame: types.FrameType | None = sys._getframe()
    while frame is not None and str(frame.f_globals.get("__name__")).startswith("taskgraph."):
        frame = frame.f_back
    caller = frame
    while caller is not None and caller.f_globals.get("__name__") == "tempfile":
        caller = caller.f_back
    is_making = frame is not None and frame.f_code.co_name in ("mkdtemp", "_mkstemp_inner")
    return caller if is_making and caller is not frame else None


def _is_of_other_user(path: str) -> bool:
    """Return whether `path` belongs to another user. In a shared temporary directory, anybody can take a free name."""
    try:
        return os.lstat(path).st_uid != os.geteuid()
    except OSError:
        return False
