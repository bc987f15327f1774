"""Save and restore all that the attributes of a task hold.

When `init` returns, each object that the task reaches gets a path and a check (`taskgraph.state.watching.watch`). A
restore runs `init` again, or keeps the task of a rank that has survived, and fills these objects in place. A snapshot
has:

1. The `Preamble`, with a digest of the objects that the other parts leave out. A restore fails if `init` has built
   these differently.
2. The *start*: the content that the small objects had after `init`. It never changes, and serves if `init` builds
   other values in another process (`merge`).
3. The *changes*: the content of each object that has ever changed or that is forced, and all that epochs have made.

So the snapshots of a task whose epochs change only protected arrays have the same three parts each time, and compiled
code writes them as long as `guard` passes.
"""

from __future__ import annotations

import pickle
from collections import Counter
from collections.abc import Callable, Mapping, Sequence

from taskgraph._native.state.checks import Guard, SameArray, Tables
from taskgraph._native.state.generators import Stream, next_turn
from taskgraph.core.snapshots.samples import Sample
from taskgraph.core.tasks.framework import ObjectParts, Stored, TaskAttributes
from taskgraph.core.tasks.pickled_names import load_stored
from taskgraph.errors import NeedsRebuild, UsageError
from taskgraph.graph.attributes import restore, variables
from taskgraph.graph.attributes.restore import Filling, Preamble
from taskgraph.graph.attributes.tracking import TaskObjects, is_replaced
from taskgraph.graph.generators import JobKey
from taskgraph.graph.objects import ObjectState, comparable_digests, samples_among
from taskgraph.state.finding.owners import Owners, Translation, refuse_unlike
from taskgraph.state.objects import counters
from taskgraph.state.objects.packed import Packed, Places
from taskgraph.state.registry.adapter import normal_form_of
from taskgraph.state.saving.other_python import naming_pythons


class AttributeState(TaskAttributes):
    """The state of one task, apart from its protected arrays, its ``save`` functions and its replicated objects.

    Attributes
    ----------
    conflicts
        `Filling.conflicts` of the last restore.
    """

    def __init__(self, objects: TaskObjects, stream: Stream) -> None:
        self.objects, self.stream, self._process = objects, stream, objects.process
        stream.references = objects.watch.references
        self._streams: dict[tuple[int | str], Stream] = {(objects.id,): stream}
        self._streams |= {(one.id.name,): one.stream for one in objects.replicated if one.stream}
        self._places, self._sizes, self._nbytes = Places(), dict[str, int](), 0
        self._parts: ObjectParts | None = None
        self.conflicts: list[str] = []
        self._lost: dict[type, str] = {}
        self._counting = counters.attributes_among(set(objects.classes.values()))
        generators = self._process.generators
        self._has_drawn, self._key = not stream.is_still(), generators.key
        with objects.working():
            start, states = objects.take_start(), generators.save(stream) if self._has_drawn else None
            self._owners = objects.take_owners()
            self._start = self._own_start = objects.dump((start, states), None)[0].pickled
        self._in_start, stream.has_moved = set(start), False
        self._firsts = objects.first_settings() if self._process.is_readable else {}
        self._calls, self._has_run = stream.calls, False
        self._kept = {name: SameArray(view.base, False) for name, view in objects.views.items()}  # type: ignore[arg-type]
        self._normalized = objects.driver.normalized
        self.guard = Guard([*self._kept.values(), objects.watch.guard, objects.driver.guard, stream.is_still])
        if any(map(normal_form_of, set(map(type, objects.driver.objects.values())))):
            self.guard = Guard([self.guard, lambda: self._normalized is objects.driver.normalized])

    def built(self) -> None:
        """Note that the call which has built the task has returned."""
        self._calls = self.stream.calls

    @property
    def has_run(self) -> bool:
        """Whether any code of the task has run since `init`."""
        return self._has_run or self.stream.calls != self._calls

    def _note_run(self) -> None:
        self._calls, self._has_run = self.stream.calls, True

    @property
    def is_constant(self) -> bool:
        """Whether the last `save` has found nothing to save beyond the start."""
        objects = self.objects
        return not (objects.changed or objects.forced or self.stream.has_moved or objects.replicated)

    @property
    def has_drawn(self) -> bool:
        """Whether the task or one of its replicated objects has used the global random generators."""
        return self._has_drawn or not all(one.is_still() for one in self._streams.values())

    @property
    def watched_bytes(self) -> int:
        """The cost of `guard` (`ObjectWatch.cost`)."""
        return self.objects.watch.cost + self.objects.driver.cost

    def look(self) -> None:
        """Find the objects that have changed since the last look.

        Raises
        ------
        UsageError
            Something has changed that belongs to more than this task.
        """
        self._process.check_driver()
        if self.stream.calls == self._calls:
            return
        self._note_run()
        for name, is_kept in self._kept.items():
            if not is_kept():
                raise UsageError(
                    f"task {self.objects.id} has changed the shape or the type of the protected array {name!r} in "
                    "place: assign a new array to the attribute instead, or do not protect it"
                )
        self.stream.store()
        self.objects.look()

    # ---- snapshots ----

    def save(self) -> ObjectParts:
        """Return the preamble, the start and the changes."""
        self.look()
        objects, generators = self.objects, self._process.generators
        if self._parts is not None and self.is_constant and self._normalized is objects.driver.normalized:
            return self._parts
        self._normalized = objects.driver.normalized
        with objects.working():
            nodes = [node for node in {*objects.forced, *objects.changed.values()} if not is_replaced(node)]
            nodes.sort(key=lambda node: node.path)  # a stable order keeps the blocks of the pickle unchanged
            contents = {node.path: objects.content(node) for node in nodes}
            states = {name: generators.save(one) for name, one in self._streams.items() if not one.is_still()}
            copies = {id(contents[node.path][0][0]) for node in nodes if type(node.value) is list}
            state, lost = objects.dump((contents, states), copies)
            firsts = {path: self._firsts[path] for path in objects.changed if path in self._firsts}
            preamble = Preamble(
                *self._key, self._has_drawn, self._process.edit, list(objects.changed),
                objects.dropped, objects.totals, [node.path for node in objects.unreadable],
                self._name_lost(lost, contents), firsts, counters.read(self._counting, objects.watch.paths),
                self._owners.pickled, self._normalized,
            )  # fmt: skip
            parts = self._to_parts(pickle.dumps(tuple(preamble)), state)
        self._parts = parts if self.is_constant else None
        return parts

    def _name_lost(self, lost: Sequence[object], contents: Mapping[str, object]) -> list[str]:
        """Return the paths of the unreadable objects that epochs have made, and report each class once."""
        objects = self.objects
        for value in {type(one): one for one in lost if type(one) not in self._lost}.values():
            entries = variables.entries_in(objects, digests=False)
            holders = (path for path, one in contents.items() if type(value) in map(type, objects.dump(one, None)[1]))
            exact = (path for path, one in entries.items() if one.slot.value is value)
            path = next(exact, None) or next(holders, "an attribute")
            is_covered = any(path == root or path.startswith((f"{root}.", f"{root}[")) for root in objects.covered)
            self._lost[type(value)] = "" if is_covered else objects.shown(path)
            if not is_covered:
                self._process.on_unreadable(objects.id, objects.shown(path), type(value))
        return sorted({self._lost[type(one)] for one in lost} - {""})

    def _to_parts(self, preamble: bytes, state: Packed) -> ObjectParts:
        objects, is_readable = self.objects, self._process.is_readable
        state = variables.with_table_of(objects, state) if is_readable else state
        large = (*state.large, state.table) if is_readable else state.large
        parts = [preamble, self._start, *self._places.parts(state._replace(large=large))]
        position = {id(part): at for at, part in enumerate(parts)}
        numbers = [position[id(one)] for one in large]
        if abs(state.nbytes - self._nbytes) > state.nbytes / 16 and not self.is_constant:  # finding them takes a walk
            self._nbytes, self._sizes = state.nbytes, variables.sizes_in_snapshot(objects)
        shared = [numbers[at] for at in variables.shared_among(objects, state)]
        # The table numbers the protected arrays first. They are the first parts of a checkpoint's file.
        in_table = [-1 - at for at in range(len(objects.views))] + numbers
        return ObjectParts(parts, in_table if is_readable else (), shared)

    def sizes(self) -> dict[str, int]:
        """Return the size of each variable in the last snapshot."""
        return self._sizes

    def candidates(self) -> dict[str, int]:
        """Return for each attribute the bytes that are checked at each snapshot, and saved once they change."""
        found = Counter[str]()
        for node in self.objects.digests:
            if node.checks and getattr(getattr(node.value, "flags", None), "writeable", True):
                found[node.root] += node.size
        return found

    def digests(self) -> dict[str, int]:
        """Return a checksum of each value that would be the same in another process, by path."""
        self.look()
        return comparable_digests(variables.timeless_entries_in(self.objects))

    def samples(self) -> dict[str, Sample]:
        """Return what ``taskgraph check`` compares of each value, by path."""
        self.look()
        return samples_among(variables.timeless_entries_in(self.objects))

    # ---- restores ----

    def load(self, parts: Sequence[Stored], *, from_file: bool = False) -> None:
        """Restore the attributes.

        Raises
        ------
        NeedsRebuild
            Only a task that is built again can be restored.
        UsageError
            The snapshot lacks some state, or `init` has built other data.
        """
        self.look()
        objects, preamble, start = self.objects, Preamble(*load_stored(parts[0])), bytes(parts[1])
        is_edited = from_file and (not self._process.is_stored or self._process.edit not in (0, preamble.edit))
        self._adopt_key(preamble, is_edited=is_edited)
        known = Tables(objects.watch, objects.driver.objects)
        moved = Translation(Owners(preamble.owners or self._owners.pickled), self._owners, known.get, keeps_arrays=True)
        refuse_unlike(moved.overlapping)
        if self.has_run and (is_edited or moved or not restore.can_go_back(objects, preamble, self._in_start)):
            raise NeedsRebuild
        accepts = from_file and self._process.accepts_changes
        restore.check_complete(objects, preamble, accepts=accepts, has_same_owners=not moved)
        objects.driver.normalize(preamble.normalized)
        filling = Filling(
            objects, self._own_start, has_run=self.has_run, is_edited=is_edited, moved=moved, accepts=accepts
        )
        with naming_pythons(f"task {objects.id}", is_from_file=from_file, is_edited=is_edited):
            with objects.working():
                states, first_states = filling.fill(
                    preamble, start, ObjectState.packed(parts[2:]), self._firsts, has_this_start=start == self._start
                )
            filling.check_references()
        self.conflicts = filling.conflicts
        counters.restore(preamble.counters, objects.watch.get)
        for name, stream in self._streams.items():
            self._process.generators.load(
                stream, states.get(name, first_states if stream is self.stream else None), name
            )
            stream.has_moved = name in states or (is_edited and stream.has_moved)
        self._start, self._parts = self._start if is_edited or moved else start, None
        objects.watch.update_guard()
        self._note_run()
        next_turn()

    def _adopt_key(self, preamble: Preamble, *, is_edited: bool) -> None:
        """Go on with the entropy of the run that has taken the snapshot, or with its seed from a clock."""
        generators, key = self._process.generators, JobKey(preamble.key, preamble.is_entropy)
        if key != self._key and (generators.key.is_entropy or not is_edited):
            generators.key = key
            if self._has_drawn:
                raise NeedsRebuild
            self._key = key

    def take_over(self, change: Callable[[], None]) -> None:
        """Complete a restore that other code has begun, by a last `change`. No task must take it for an epoch's."""
        change()
        next_turn()
        changed = self.objects.watch.changed()
        shared = [node for node in changed if not self.objects.is_own(node)]
        restore.watch_again(self.objects, shared)
        self.objects.note_changes(node for node in changed if node not in shared)
        self._note_run()

    def discard(self) -> None:
        """Give the task up."""
        Filling(self.objects, self._own_start, has_run=self.has_run, is_edited=False).undo()
        self._process.remove(self.objects, self.objects.watch.nodes.values())
        self.stream.references = None
