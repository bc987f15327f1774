"""Resume a loop, or restore a replicated object, whose program has changed since its checkpoint was written.

This is a three-way merge, as in version control. A checkpoint stores a digest of each value's *initial* content, from
before the first step. If the setup code now produces another initial value, the user has edited it. If the saved value
differs from the initial one, the loop has changed it.

the edited value            the job uses
is unchanged by the loop    the new value
was changed by the loop     the saved value (a *conflict*). The resume fails if the type or shape differs
is new in the program       the new value
is gone from the program    nothing: it is dropped

Values are identified by their *paths*, such as ``model.layers[0].weight``.
"""

from __future__ import annotations

import gc
import os
import pickle
import re
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from types import CellType
from typing import Any, Literal

import numpy as np

from taskgraph.config import Inputs
from taskgraph.core.checkpoints.inputs import describe
from taskgraph.core.system.surroundings import upgrades
from taskgraph.core.system.volatile import stamp_of_run
from taskgraph.core.tasks.stored_code import SAVED_WITH, ForeignCode, is_from_other_python
from taskgraph.data_classes import NamedTuple
from taskgraph.state.comparing.clocks import Times, is_reading, times_among
from taskgraph.state.finding.digest import Prints, checksum
from taskgraph.state.finding.entries import Entry, Missing, Slot, entries_of
from taskgraph.state.finding.walk import CELL, Unkeepable
from taskgraph.state.objects.kinds import BASE, is_data
from taskgraph.state.objects.packed import Packed
from taskgraph.state.registry.attributes import ATOMS
from taskgraph.state.registry.layouts import shard_of
from taskgraph.state.registry.words import words
from taskgraph.state.saving.other_python import current_path, is_internal, is_obsolete
from taskgraph.state.saving.pickling import dumps, loads
from taskgraph.state.saving.snapshot import LoopState, SavedState
from taskgraph.texts import shown, shown_change

_LONG, _SHORTEST_TOKEN = 40, 8
_NAMED = 12
"""The most values that a message names."""


class Began(NamedTuple):
    """An initial value: the digest and the form of its `Entry`, and a short text if the value is plain."""

    digest: int
    form: str
    text: str


class Start(NamedTuple):
    """The initial state of a loop, which a resume compares with that of the current program.

    Attributes
    ----------
    arguments
        The arguments of the program, and the module-level numbers that its functions use.
    variables, objects
        The checksums that checkpoints of format 2 have in place of `values` (`taskgraph.loops.run.other_arguments`).
    times
        The values that may be clock readings (`taskgraph.state.comparing.clocks`).
    values
        A `Began` for each path, as a plain tuple. None in format 2.
    settings
        The entries of each mapping that is digested as a whole, such as a library's configuration object, by path.
    shards
        The global shape of each distributed array, and the indices that this rank holds, by path.
    batching
        For a loop over a data loader, its `taskgraph.state.saving.position.Batching` as a plain tuple. None if unknown.
    origins
        Unused. Earlier releases have stored it.
    code
        For `taskgraph.steps`, a digest of the loop and of each function that it reaches, by name.
    """

    arguments: Inputs = ()
    variables: Mapping[str, tuple[int, int]] = {}
    objects: Prints = {}  # noqa: RUF012
    times: Times = {}  # noqa: RUF012
    values: Mapping[str, tuple[int, str, str]] | None = None
    settings: Mapping[str, Inputs] = {}
    shards: Mapping[str, tuple[Any, Any]] = {}
    batching: tuple[Any, ...] | None = None
    origins: Mapping[str, int] = {}
    code: Mapping[str, str] = {}

    @classmethod
    def of(cls, arguments: Inputs, state: LoopState) -> Start:
        """Describe a loop that is about to begin."""
        entries = state.entries()
        times = times_among({path: one.slot.value for path, one in entries.items()})
        values = {path: (one.digest, one.form, text_of(one)) for path, one in entries.items()}
        settings = {path: found for path, one in entries.items() if (found := _settings_in(one))}
        shards = {
            path: (shard.shape, shard.indices)
            for path, one in entries.items()
            if one.kind is not None and (shard := shard_of(one.slot.value, one.kind)) is not None
        }
        arguments = *arguments, *state.outside.constants
        return cls(arguments, times=times, values=values, settings=settings, shards=shards)

    def encode(self) -> bytes:
        """Return the bytes that a snapshot stores."""
        return dumps(tuple(self))

    @classmethod
    def decode(cls, pickled: bytes) -> Start:
        """Read the result of `encode`. A job without checkpoints stores no bytes, and gets an empty `Start`."""
        return cls(*loads(pickled)) if pickled else cls()


def _settings_in(entry: Entry) -> Inputs:
    if entry.is_opaque and isinstance(entry.slot.value, Mapping):
        with suppress(Exception):  # an entry is not a plain value, or the mapping cannot produce it
            return describe(entry.slot.value, entry.slot.path)
    return ()


def text_of(entry: Entry) -> str:
    """Return the ``repr`` of a short, plain value, and an empty string for any other."""
    value = entry.slot.value
    is_short = type(value) in (list, tuple) and len(value) < 8 and all(issubclass(type(one), ATOMS) for one in value)
    if not (issubclass(type(value), ATOMS) or is_short) or (type(value) is int and value.bit_length() > 128):
        return ""
    text = repr(value.item() if hasattr(type(value), "item") else value)
    return text if len(text) <= _LONG else ""


class Merge:
    """Restores a saved state into a loop whose initial values have changed.

    Parameters
    ----------
    state
        The current variables of the loop, as its setup code has left them.
    start
        The initial state in the run that wrote the checkpoint.
    takes_stamps
        Whether a text with today's date may be an edit. Otherwise it keeps its saved value, such as a folder's name.

    Attributes
    ----------
    conflicts
        After `restore`, the paths whose edits do not apply.
    """

    def __init__(self, state: LoopState, start: Start, *, takes_stamps: bool = True) -> None:
        self._state, self._settings, self._takes_stamps = state, start.settings, takes_stamps
        self._new = state.entries()
        self._aliases, self._known = state.aliases(self._new), set(state.known())
        self._moved = {old: new for path, new in self._aliases.items() if (old := self._as_saved(path)) != new}
        values = (start.values or {}).items()
        self._old = {self._now(current_path(path), is_slot=True): Began(*one) for path, one in values}
        self._changed = [
            path
            for path, one in self._new.items()
            if path in self._old and (one.digest, one.form) != self._old[path][:2] and not self._is_accidental(one)
        ]
        self._texts = {path: text_of(self._new[path]) for path in self._changed}  # now: the restore overwrites them
        self.conflicts: list[str] = []
        self._is_upgrade = False
        self._added = [path for path in self._new if path not in self._old]
        self._gone = [path for path in self._old if path not in self._new]
        self._missing: weakref.WeakValueDictionary[str, Missing] = weakref.WeakValueDictionary()

    def __bool__(self) -> bool:
        """Return whether any initial value has changed, is new or is gone."""
        return bool(self._changed or self._added or self._gone)

    def _is_accidental(self, entry: Entry) -> bool:
        """Return whether a value differs in every run, as a clock reading does. That is no edit."""
        value = entry.slot.value
        if type(value) is np.ndarray and not value.dtype.hasobject:  # an entry also tells whether it is a view
            first, content = self._old[entry.slot.path], checksum(value)
            if first.form == entry.form and first.digest in (checksum([content, bases, []]) for bases in (0, 1)):
                return True
        if isinstance(value, str | os.PathLike) and re.search(stamp_of_run(), str(value)) and not self._takes_stamps:
            return True
        return is_reading(value) or self._state.differs_between_processes(entry.slot.path)

    def _now(self, path: str, *, is_slot: bool = False) -> str:
        """Translate a saved path to this run, in which a new variable may be a shorter way to the same object."""
        for _ in range(len(self._moved)):
            ends = [at for at, letter in enumerate(path) if letter in ".[( "]
            if not is_slot:
                ends.append(len(path))
            end = next((at for at in ends if path[:at] in self._moved), None)
            if end is None or path in (self._new if is_slot else self._known):
                break
            path = self._moved[path[:end]] + path[end:]
        return path

    def _as_saved(self, path: str) -> str:
        """Return the path that the object of an entry would be saved under. A cell and its content swap theirs."""
        if path.endswith(CELL):
            return path.removesuffix(CELL)
        return path + CELL if type(self._new[path].slot.value) is CellType else path

    def read_edits(self, edited: Sequence[str], is_read: Callable[[str], bool]) -> str:
        """Describe the code that is `edited`, and the changed initial values that the loop reads. Empty if none is."""
        changed = self._shown([path for path in self._changed if is_read(path)])
        found = [*(f"the code of {name} has changed" for name in edited), *map(self._change, changed)]
        return some_of(found, "; ") if found else ""

    def keep_only_renewed(self, variables: Iterable[str]) -> list[str]:
        """Forget all edits but the values that contain one of some environment variables, and return their paths.

        So a renewed token is used. Other values, such as a random name for the run, differ without any edit. After
        an upgrade, new paths count too: a library may add attributes, and Python 3.12 the variables of comprehensions.
        """
        texts = [os.environ[name].strip() for name in variables if os.environ.get(name)]
        self._changed = [path for path in self._changed if _contains(self._new[path], texts)]
        self._is_upgrade = bool(self._added) and is_after_upgrade()
        if not self._is_upgrade:
            self._added, self._gone = [], []
        return self._changed

    def restore(self, packed: Packed, *, may_rename: bool, drawn: Literal["refuse", "keep"] | None = None) -> str:
        """Restore a saved state, apply the edits to it, and return a report for the user.

        Parameters
        ----------
        may_rename
            Whether to accept what looks like a rename: a value that the loop has changed is gone, and another is new.
        drawn
            What to do with constant data whose initial content differs, if the program draws random numbers without a
            seed: refuse to resume, or keep the saved data. With None, the new data is used.

        Raises
        ------
        Unkeepable
            A value that the loop has changed does not fit the edited program.
        """
        contents = {
            path: kind.content(self._new[path].slot.value) for path in self._changed if (kind := self._new[path].kind)
        }
        self._restore(packed, may_rename=may_rename or not self._added)
        restored = self._state.entries()
        if drawn is not None:
            self._keep_drawn(restored, refuses=drawn == "refuse")
        conflicts = [path for path in self._changed if not self._take_new(path, restored, contents)]
        added = [path for path in self._added if self._add(path, restored)]
        for path in self._gone:
            if path in restored:
                self._state.delete(restored[path].slot)
        now = self._state.entries()
        conflicts += [path for path in self._changed if path not in conflicts and not self._has_new(path, now)]
        self.conflicts, report = self._shown(conflicts), self._report(conflicts, added, now)
        del restored, now
        self._refuse_missing()
        return report

    def _keep_drawn(self, restored: Mapping[str, Entry], *, refuses: bool) -> None:
        """Keep the saved content of data that may have been drawn again, or raise `Unkeepable` if that is ruled out."""
        data = [path for path in self._changed if _may_be_drawn(self._new[path], self._old[path]) and path in restored]
        saved = {path for path in data if restored[path].digest == self._old[path].digest}
        unsaved = [path for path in data if restored[path].digest == self._new[path].digest]  # read-only arrays
        if named := self._shown([path for path in data if path in unsaved or (refuses and path in saved)]):
            keep = "" if unsaved else "Keep the saved values with resume='keep', or "
            raise Unkeepable(
                some_of(named),
                "different from the first run, and perhaps drawn again: the program has been edited, and draws "
                f"random numbers without a seed. {keep}{'take' if keep else 'Take'} the new values with "
                "resume='changed'",
            )
        self._changed = [path for path in self._changed if path not in saved]

    def _restore(self, packed: Packed, *, may_rename: bool) -> None:
        try:
            saved = self._state.load(packed, self._find)
        except Exception as error:  # for example, the pickle names a class that the program has dropped
            if self._is_upgrade or isinstance(error, ForeignCode) or is_from_other_python():
                raise
            raise Unkeepable("the program", f"changed, and cannot read its checkpoint: {error}") from None
        contents = {self._now(path): content for path, content in saved.contents}
        if not may_rename:
            self._refuse_renamed(saved, contents)
        for path in self._changed:
            has_other_form = self._new[path].form != self._old[path].form and path in contents
            if has_other_form and not self._is_as_it_began(path, contents.pop(path)):
                raise self._misfit(path)
        self._state.apply(saved._replace(contents=list(contents.items())))
        if self._is_upgrade:
            self._state.verify(saved, only_common=True)

    def _find(self, path: str) -> object:
        """Return the object that the saved state refers to by `path`, or a placeholder if the program lacks it."""
        found = self._state.known().get(self._now(path))
        return self._missing.setdefault(path, Missing(path)) if found is None else found

    def _is_as_it_began(self, path: str, content: Any) -> bool:
        """Return whether the saved content of an array or a list is still its initial content."""
        data = content[0] if isinstance(content, tuple) else content
        data = getattr(data, "array", data)
        if type(data) is np.ndarray and data.base is not None:  # a view of the snapshot would have another digest
            data = data.copy(order="K")
        return any(one.digest == self._old[path].digest for one in entries_of([Slot(path, data)], {}).values())

    def _refuse_renamed(self, saved: SavedState, contents: Mapping[str, Any]) -> None:
        """Raise `Unkeepable` if a value that the loop has changed is gone. The caller has seen that another is new."""
        for path in self._shown([one for one in self._gone if not (is_from_other_python() and is_obsolete(one))]):
            value = self._saved_value(path, saved, contents)
            if isinstance(value, Missing):
                is_changed = path in contents and not self._is_unchanged_object(path, saved, contents)
            else:
                is_changed = value is not _UNKNOWN and not self._is_as_it_began(path, (value,))
            if is_changed:
                raise Unkeepable(
                    path,
                    f"changed by {words().the_loop}, but no longer exists in the program, while "
                    f"{some_of(self._shown(self._added))} would start from the beginning. If you renamed it, restore "
                    "the old name; otherwise continue with resume='changed'",
                )

    def _is_unchanged_object(self, path: str, saved: SavedState, contents: Mapping[str, Any]) -> bool:
        return self._old[path].form in ("object", "dict") or self._is_as_it_began(path, contents[path])

    @staticmethod
    def _saved_value(path: str, saved: SavedState, contents: Mapping[str, Any]) -> object:
        """Return the saved value of a variable or an attribute."""
        holder, _, name = path.rpartition(".")
        attributes = contents.get(holder)
        return saved.variables.get(path, attributes.get(name, _UNKNOWN) if isinstance(attributes, dict) else _UNKNOWN)

    def _take_new(self, path: str, restored: Mapping[str, Entry], contents: Mapping[str, Any]) -> bool:
        """Assign the edited value to a path, and return True. Return False if the loop has changed that value."""
        new, saved = self._new[path], restored.get(path)
        if saved is None:
            return False
        is_same = saved.digest in (self._old[path].digest, new.digest) or self._has(saved, self._settings.get(path))
        if not is_same and not isinstance(saved.slot.value, Missing):
            if new.form != self._old[path].form:
                raise self._misfit(path)
            return False
        if new.kind is not None and contents[path] is not None:
            new.kind.fill(new.slot.value, contents[path])
        self._state.assign(saved.slot, new.slot.value)
        return True

    def _has_new(self, path: str, now: Mapping[str, Entry]) -> bool:
        new = self._new[path]
        return path in now and (now[path].digest == new.digest or self._has(now[path], _settings_in(new)))

    @staticmethod
    def _has(entry: Entry, settings: Inputs | None) -> bool:
        """Return whether a mapping has exactly the entries `settings`. Equal mappings may have different pickles."""
        return bool(settings) and _settings_in(entry) == settings

    def _add(self, path: str, restored: Mapping[str, Entry]) -> bool:
        """Add a value that is new in the program. Return False if the loop has already put another one there."""
        slot = self._new[path].slot
        if path in restored:
            return restored[path].digest == self._new[path].digest
        if slot.parent in restored and type(restored[slot.parent].slot.value) is type(slot.holder):
            slot = slot._replace(holder=restored[slot.parent].slot.value)  # the loop may have replaced the holder
        self._state.assign(slot, slot.value)
        return True

    def _misfit(self, path: str) -> Unkeepable:
        then, now = (one.form or "a plain value" for one in (self._old[path], self._new[path]))
        return Unkeepable(
            path.removesuffix(BASE), f"changed by {words().the_loop}, and its initial value was {then} but is now {now}"
        )

    def _refuse_missing(self) -> None:
        if self._missing:
            gc.collect()
        for path in list(self._missing):
            raise Unkeepable(path, "a part of the saved state, but the changed program does not create it")

    # ---- the report ----

    def _report(self, conflicts: list[str], added: list[str], now: Mapping[str, Entry]) -> str:
        taken = self._shown([path for path in self._changed if path not in conflicts])
        kept = [
            f"{self._change(path)}, but the loop has changed it: "
            f"{shown(text_of(now[path])) or 'the saved value'} is kept"
            for path in self._shown(conflicts)
            if path in now
        ]
        lines = [*map(self._change, taken), *kept]
        lines += [f"{path} is new" for path in self._shown(added) if not is_internal(path)]
        lines += [f"{path} is dropped" for path in self._shown(self._gone) if not is_internal(path)]
        return some_of(lines, "\n  ", 3 * _NAMED)

    def _change(self, path: str) -> str:
        then, now = shown_change(self._old[path].text, self._texts[path])
        return f"{path} begins as {now}, not {then}" if now and then else f"{path} begins with different values"

    def _shown(self, paths: list[str]) -> list[str]:
        """Return the paths to name in a message: only the outermost ones, and only one for each object."""
        known, found = set(paths), dict[str, str]()
        for path in paths:
            if not path.endswith(BASE) and known.isdisjoint(_around(path)):
                found.setdefault(self._aliases.get(path, path), path)
        return list(found.values())


_UNKNOWN = object()


def is_after_upgrade() -> bool:
    """Return whether another version of Python or of a library has written the checkpoint in use."""
    return is_from_other_python() or bool(upgrades(SAVED_WITH))


def _contains(entry: Entry, texts: list[str]) -> bool:
    """Return whether a value is one of some texts, or has one in it that is too long to be there by chance."""
    value, long = entry.slot.value, [os.fsencode(text) for text in texts if len(text) >= _SHORTEST_TOKEN]
    if isinstance(value, str) and value.strip() in texts:
        return True
    with suppress(Exception):  # an object may refuse with any error
        return not is_data(value) and any(map(pickle.dumps(value).__contains__, long))
    return False


def _may_be_drawn(new: Entry, old: Began) -> bool:
    """Return whether a value could be random data, such as the indices of a split, and has kept its form."""
    is_data = not issubclass(type(new.slot.value), ATOMS) and not text_of(new) and new.form == old.form
    return is_data and not (new.kind is not None and new.kind.has_hidden_state) and not callable(new.slot.value)


def _around(path: str) -> Iterator[str]:
    return (path[:at] for at, letter in enumerate(path) if letter in ".[(")


def some_of(texts: Any, between: str = ", ", most: int = _NAMED) -> str:
    """Join the first `most` texts, and say how many more there are."""
    texts = list(texts)
    if len(texts) > most:
        texts = [*texts[:most], f"and {len(texts) - most} more"]
    return between.join(texts)
