"""Find the unprotected attributes by which a task carries a value from one epoch into a later one.

A failure gives each attribute the value that it had after `init`. That matters only if epochs have changed the
attribute, and a later epoch reads it before it overwrites it. Checksums show the first, and watching one epoch shows
the second.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cached_property
from types import FrameType, MethodType
from typing import NamedTuple

import numpy as np

from taskgraph.graph.attribute_watch import AttributeWatch, attributes_of_task
from taskgraph.graph.calls import followed
from taskgraph.graph.first_epoch import read_after_epochs
from taskgraph.graph.task_digests import Digests, TaskDigests
from taskgraph.ids import TaskId
from taskgraph.protocol.paths import differing
from taskgraph.snapshots.replica import Replica
from taskgraph.state.attributes import ATOMS
from taskgraph.state.cpython.attribute_use import AttributeUse, use_of
from taskgraph.state.gaps import Gap
from taskgraph.state.kinds import kind_of


class Doubt(NamedTuple):
    """An attribute of a task that epochs change, and whose code does not show whether they overwrite it first."""

    name: str
    task: TaskId

    def __str__(self) -> str:
        return (
            f"does self.{self.name} of task {self.task} carry a value from one epoch into the next? Its code does not "
            "show whether an epoch overwrites it before any read. Run the program with TASKGRAPH_REHEARSE=1 in one "
            f"process: if the result changes, protect it, and else write tg.scratch(self.{self.name})"
        )


class CarriedValues:
    """Looks at one task. Created before the first epoch that this rank runs of it.

    Parameters
    ----------
    unrepeatable
        The paths within each attribute that `init` sets to other values each time.
    source
        The generators of random numbers that `init` draws these from; empty if it has drawn from none.

    Attributes
    ----------
    digests
        Knows what is protected.
    watching_s
        The time that watching has added to the epochs.
    """

    def __init__(
        self, replica: Replica, digests: TaskDigests, unrepeatable: Mapping[str, set[str]], source: str
    ) -> None:
        self._id, self._task = replica.id, replica.task
        self.digests = digests
        self._unrepeatable, self._source = unrepeatable, source
        self._saved = [saved for saved in replica.saved if saved.objects is None]
        digests.add_protected(saved.save for saved in self._saved)  # what a closure or a method of a model refers to
        self._first = digests.of_all()
        # What these functions name, they may compute anew from the protected state.
        restoring = (self._task.became_primary, *(saved.load for saved in self._saved))
        self._ignored = {name for function in restoring for name in _names_in(function)}
        self._at_boundary: dict[str, Digests] = {}
        self._stale: dict[str, set[str]] = {}
        self._read: set[str] = set()
        self._doubted: set[str] = set()
        self._watch: AttributeWatch | None = None
        self.watching_s = 0.0

    def add_unrepeatable(self, unrepeatable: Mapping[str, set[str]]) -> None:
        """Note more paths that `init` sets to other values each time."""
        self._unrepeatable = {**unrepeatable, **self._unrepeatable}

    def watch(self) -> None:
        """Between two epochs: find what a failure would change now, and watch whether the next epoch reads it."""
        self._at_boundary = self.digests.of_all()
        self._stale = {name: paths for name in self._at_boundary if (paths := self._lost_paths(name))}
        self._read = self._stale.keys() & read_after_epochs(self._task)
        if self._stale:
            self._watch = AttributeWatch(self._task, list(self._stale), self._on_access)

    def stop_watching(self) -> None:
        """Leave the task and its class as they were."""
        if self._watch is not None:
            self._watch.close()
            self._watch = None

    def findings(self) -> Iterator[tuple[str, Gap | Doubt]]:
        """After the watched epoch: yield each attribute that it has read in a state which a failure would destroy."""
        self.stop_watching()
        certain, read = self._read, self._read | self._doubted
        self._read, self._doubted = set(), set()
        if read and self._saved:
            saved = [name for name in self._at_boundary if self._lost_paths(name) and self._is_saved(name)]
            self._ignored.update(saved)
            # Another attribute may have changed only in what it shares with these, as an optimizer does with a model.
            self.digests.add_protected(attributes_of_task(self._task)[name] for name in saved)
            read = {name for name in read if self._lost_paths(name)}
        for name in sorted(read):
            if name in certain:
                gap = self._gap(name)
                self._ignored.add(name)
                yield name, gap
            else:
                yield name, Doubt(name, self._id)

    def _changed_paths(self, name: str) -> set[str]:
        return set(differing(self._first.get(name, {}), self._at_boundary[name]))

    def _lost_paths(self, name: str) -> set[str]:
        """Return the paths within an attribute that would have other values after a failure."""
        if name in self._ignored or isinstance(getattr(type(self._task), name, None), cached_property):
            return set()
        paths = self._changed_paths(name) | self._unrepeatable.get(name, set())
        exempt = self.digests.exempt_paths(name, with_protected=bool(self._saved)) if paths else ()
        return {path for path in paths if not any(_is_within(path, outer) for outer in exempt)}

    def _on_access(self, name: str, frame: FrameType | None) -> None:
        if not self._stale.get(name):
            return
        if frame is None:
            del self._stale[name]
        elif not frame.f_globals.get("__name__", "").startswith("taskgraph."):
            began = time.perf_counter()
            self._on_load(name, frame)
            self.watching_s += time.perf_counter() - began

    def _on_load(self, name: str, frame: FrameType) -> None:
        if (use := use_of(frame.f_code, frame.f_lasti, name)) is not None:
            for inner in followed(use, attributes_of_task(self._task).get(name), frame):
                if self._stale.get(name):
                    self._on_use(name, inner)
                if inner.is_doubtful:  # the call has not run yet, so checksums cannot tell what its later reads find
                    break

    def _on_use(self, name: str, use: AttributeUse) -> None:
        at_boundary, labels = self._at_boundary[name], list(use.labels)
        while labels and "".join(labels) not in at_boundary:  # a method, or an element of an array
            if labels.pop().startswith(".") and use.overwrites:  # a new attribute, which replaces nothing
                return
        used = {path for path in self._stale[name] if _is_within(path, "".join(labels))}
        if use.is_doubtful:  # a later read of the same values still decides
            self._doubted.update([name] if used else [])
            return
        self._stale[name] -= used
        if used and not use.overwrites:
            # The epoch may have overwritten it under another name, such as that of a view.
            overwritten = differing(at_boundary, self.digests.of_attribute(name))
            if used.difference(overwritten):
                self._read.add(name)
                del self._stale[name]

    def _is_saved(self, name: str) -> bool:
        """Return whether the result of a ``save`` function depends on an attribute, however it gets at that."""
        attributes = attributes_of_task(self._task)
        if name not in attributes:
            return False
        value, before = attributes[name], [bytes(saved.save()) for saved in self._saved]
        self._put(name, _Unusable())
        try:
            with suppress(Exception):  # user code fails on the stand-in with an error of any type
                return [bytes(saved.save()) for saved in self._saved] != before
            return True
        finally:
            self._put(name, value)

    def _put(self, name: str, value: object) -> None:
        """Set an attribute without any code of the task."""
        if name in vars(self._task):
            vars(self._task)[name] = value
        else:
            object.__setattr__(self._task, name, value)

    def _gap(self, name: str) -> Gap:
        subject, value = f"self.{name} of task {self._id}", attributes_of_task(self._task).get(name)
        if self.digests.paths_of_files(name) & (self._changed_paths(name) | self._unrepeatable.get(name, set())):
            why = "a file that epochs write to: a failure would repeat some of that, or reopen the file"
            remedy = (
                "Write by ctx.on_commit(function, *arguments), and open the file within that function. If its content "
                f"does not matter, write tg.scratch(self.{name})"
            )
            return Gap(subject, why, remedy)
        if not self._changed_paths(name) and not self._source:
            remedy = (
                "After a failure the task would have other values. Let init depend on framework.task_id, and not on "
                "the clock, the process or the order of a set; or protect the value"
            )
            return Gap(subject, "different in two processes that have run init", remedy)
        if not self._changed_paths(name):
            why = f"different each time that init runs, because init draws from {self._source}"
            remedy = (
                "After a failure the task would have other values. Draw from np.random.default_rng(framework.task_id), "
                "or for the global generators give the Job random_streams=True"
            )
            return Gap(subject, why, remedy)
        why = "carried from one epoch into a later one, and a failure would reset it"
        is_array = type(value) is np.ndarray
        if not is_array and (isinstance(value, (*ATOMS, tuple)) or kind_of(value) is None):
            line = f'self.state = framework.protect("state", {{"{name}": ...}})'
            return Gap(subject, why, f'In init, write\n    {line}\n  and use self.state["{name}"] in its place')
        may_become_array = not is_array and (hasattr(value, "__array__") or hasattr(value, "append"))
        keyword = ", copy=False" if may_become_array else ""
        remedy = (
            f'In init, write\n    self.{name} = framework.protect("{name}", self.{name}{keyword})\n'
            f"  and change it in place. If the result does not depend on what it holds, write tg.scratch(self.{name})"
        )
        return Gap(subject, why, remedy)


class _Unusable:
    """Takes the place of a value. Whatever is done with it fails, or has another result."""

    def __bool__(self) -> bool:
        raise TypeError("this is no value")


def _names_in(function: object) -> tuple[str, ...]:
    plain = function.__func__ if isinstance(function, MethodType) else function
    return tuple(getattr(getattr(plain, "__code__", None), "co_names", ()))


def _is_within(path: str, outer: str) -> bool:
    return path.startswith(outer) and path[len(outer) : len(outer) + 1] in ("", ".", "[", " ")
