"""One run of a loop over `taskgraph.steps`: its steps, its boundaries, and its way back after a failure.

A restarted program passes the same loops as before. Each has a mark (`Session.marks`): a loop that had ended takes the
state of its end, one around the saved step takes that of the start of its step, and the last one takes the saved state.
"""

from __future__ import annotations

import sys
import time
import types
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Literal

from taskgraph import thresholds, trace
from taskgraph._native.messaging.steps import Count
from taskgraph.core.definition import UserCode
from taskgraph.core.protocol.departures import BY_EXCEPTION, function_id
from taskgraph.core.protocol.verdict import Unseen
from taskgraph.core.record.activity import counts_as
from taskgraph.core.snapshots.samples import Sample
from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.volatile import is_credential_variable
from taskgraph.errors import UsageError
from taskgraph.garbage import without_collections
from taskgraph.ids import TaskId
from taskgraph.loops.outputs.relocation import Relocation, moved_back
from taskgraph.loops.resume.marks import Mark, Orders
from taskgraph.loops.steps.counters import Counter, in_nested_loops
from taskgraph.loops.steps.id_tables import without_addresses
from taskgraph.loops.steps.items import SAME_ITEMS, Items
from taskgraph.loops.steps.loop_stride import Stride
from taskgraph.loops.steps.same_items import record_lists, restore_length, restore_lists
from taskgraph.loops.steps.session import Session
from taskgraph.loops.steps.steps_actions import NextStep
from taskgraph.loops.steps.tensor_lists import orders_of, restore_orders
from taskgraph.loops.steps.variables import Variables
from taskgraph.loops.steps.working_directory import WorkingDirectory
from taskgraph.state.comparing.excerpts import Excerpts
from taskgraph.state.comparing.last_item import is_same_item
from taskgraph.state.cpython.flow import is_left_as_at_its_end, is_left_on_purpose, last_exit
from taskgraph.state.finding.walk import Refused, Unkeepable
from taskgraph.state.objects import random_state, seeds
from taskgraph.state.objects.packed import Packed
from taskgraph.state.registry.gaps import Gap, note_gap
from taskgraph.state.repeats.divergence import Circumstances
from taskgraph.state.repeats.samples import is_timer, sample_of
from taskgraph.state.saving.edits import Merge, Start, is_after_upgrade
from taskgraph.state.saving.other_python import naming_pythons, with_pythons
from taskgraph.texts import shown_change

_AFRESH = "if the program has changed since the checkpoint was written, start it from scratch with resume='never'"
_SAVED_ITEMS = "the loop in line {line} has different items than in the first run, and continues with the saved ones"
_MANY, _MUCH = 10, 256 << 20
"""A loop gets a warning if it runs `_MANY` times, or more than once with copies of `_MUCH` bytes in all."""
_EACH_A_COPY = (
    "the loop in line {line} is started repeatedly, and each of its runs keeps a copy of the state. If it is inside "
    "another loop, use tg.steps for that one too"
)
_INSTEAD = "Or create such objects within each step, or exclude a single one with tg.scratch"
_KEEP = "Or list everything that must be saved in keep=[...]"

log = shared_logger(__name__)


class Loop:
    """One run of a loop.

    Parameters
    ----------
    frame, name
        The frame that contains the loop, and which of its loops this is.
    keep, scratch
        As in `taskgraph.steps`.
    code
        What the loop runs.
    owners
        The object of a library that makes the steps while the frame waits for it, and its further state, by path.

    Attributes
    ----------
    count
        The current step, and the number of steps.
    counter
        The same, as the program counts.
    is_nest
        Whether this loop has had others within it, also before a failure.
    """

    _state: Variables

    def __init__(
        self,
        session: Session,
        frame: types.FrameType,
        name: str,
        items: Items,
        keep: Sequence[object] | None,
        scratch: Collection[str],
        code: UserCode,
        owners: Mapping[str, object] | None = None,
    ) -> None:
        self._session, self._frame, self._name, self._items = session, frame, name, items
        self._keep, self._scratch, self._owners = keep, scratch, owners
        self._code = code
        self._line, self._head = frame.f_lineno, frame.f_lasti
        self._place = len(session.marks)
        outer = session.progress.loops[-1] if session.progress.loops else None
        assert outer is None or isinstance(outer, Loop)
        self._outer: Loop | None = outer
        self._has_inner = self._is_over = False
        self._start, self._start_of_items = b"", 0
        self._lists: tuple[tuple[Any, ...], ...] = ()
        self._orders: Orders = ()
        self._moves: Mapping[str, str] = {}
        self._checks_step = False  # whether the next step is noted for `_snapshot`, or else compared
        self._snapshot: int | None = None
        self._stride = Stride(time.monotonic())
        if outer is not None:  # its runs may be too short to measure their steps
            self._stride = session.strides.setdefault((frame.f_code, self._head), self._stride)
        self.count = Count(0, items.length)
        self.counter, self.is_nest = Counter(self.count), False

    def run(self) -> Iterator[Any]:
        """Yield the items of the loop."""
        session = self._session
        if self._outer is not None:
            self._outer._has_inner = self._outer.is_nest = True
            if session.marks[self._outer._place] is None:  # no restart could find the way to one of these steps
                yield from self._plain_steps()
                return
        session.progress.loops.append(self)
        session.marks.append(None)
        try:
            items = self._begin()
            if items is not None:
                yield from self._steps(items)
                self._end()
        except GeneratorExit:
            self._leave()
            raise
        except BaseException:  # such as from a handler of the program that exits
            session.handlers.leave_loop()
            raise
        finally:
            self._let_go()
            del session.marks[self._place + 1 :]
            session.progress.last = session.progress.loops[0].count
            session.progress.loops.remove(self)
            session.files.written.is_listening = not session.progress.loops

    def _plain_steps(self) -> Iterator[Any]:
        session, count = self._session, self.count
        session.progress.plain.append(self.counter)
        try:
            for item in self._items.begin():
                session.progress.plain_steps += 1
                yield item
                count.step += 1
        finally:
            session.progress.plain = [one for one in session.progress.plain if one is not self.counter]

    def _steps(self, items: Iterator[Any]) -> Iterator[Any]:
        count, stride, counter = self.count, self._stride, self._session.meetings.counter
        marks, place = self._session.marks, self._place
        while True:
            first, checks_step, self._checks_step = count.step, self._checks_step, False
            if checks_step:
                with self._spending(None):
                    self._state.watch_step()
            self._session.member.stride_begins(stride, self._step())
            self._note_progress(first, first + stride.left)
            self._let_go()
            for item in self._items.stride(items, stride.left):
                counter[0] += 1
                if trace.hook is not None:
                    self._trace()
                    self._let_go()
                yield item
                count.step += 1
                if marks[place] is not None:  # that of the start of this step, and those of the loops within it
                    marks[place:], self._session.refusal = [None], None
                if checks_step:
                    checks_step = False
                    self._check_step()
                    self._let_go()
                if self._items.has_ended:
                    return
            stride.left -= count.step - first
            if stride.left or self._items.ends_at(count.step):
                stride.left = stride.left or 1
                return
            if self._end_stride() and self._has_inner:
                with self._spending(self):
                    marks[place] = self._frozen()

    def _let_go(self) -> None:
        for loop in self._session.progress.loops:
            if isinstance(loop, Loop) and hasattr(loop, "_state"):
                loop._state.let_go()

    def _note_progress(self, reached: int, until: int) -> None:
        session = self._session
        if self._outer is None and session.saved is None:
            before = session.progress.steps_before
            session.files.note_progress((before, reached), (before, until))

    def _trace(self) -> None:
        progress = self._session.progress
        trace.reached("state", self)
        trace.reached("step", (self.count.step, progress.steps_before + progress.count.step))
        trace.reached("compute.begin", "step")

    def _end_stride(self) -> bool:
        """Report the end of a stride, and plan the next. Return whether the loops within its step are saved."""
        session = self._session
        for gap in self._state.first_changes():
            note_gap(gap)
        session.end_stride(f"in {self._name}", self._stride, self._step(), self._take)
        self._snapshot = session.repeated.to_record()
        self._checks_step = self._snapshot is not None
        return session.member.plan_stride(self._stride, time.monotonic())

    def _step(self) -> NextStep:
        return self._session.step(is_outermost=self._outer is None)

    @counts_as("saving")
    def measure(self) -> None:
        """Update the sizes of the variables, for the report."""
        if self._session.job._config.watch:
            with self._spending(None):
                self._session.watched.sizes.update(self._state.sizes)

    @contextmanager
    def _spending(self, around: Loop | None) -> Iterator[None]:
        """Count some work against the time for snapshots, and as a cost of the loops within `around`."""
        began = time.monotonic()
        yield
        spent_s = time.monotonic() - began
        self._session.member.time_spent(spent_s)
        if around is not None:
            around._stride.inner_s += spent_s

    # ---- the begin ----

    def _begin(self) -> Iterator[Any] | None:
        """Return the items that are still to come. None: the loop had ended."""
        session, saved = self._session, self._session.saved
        if session.refusal is not None:
            raise session.refusal
        if self._outer is None:
            session.files.begin_loop()
            self._warn_of_many()
        with self._spending(self._outer):
            self._directory = WorkingDirectory()
            nbytes = self._find_state()
            self._moves = {} if saved is None else session.moved_directories()
            self._settle_items()
        steps = "" if self.count.steps is None else f" with {self.count.steps} steps"
        is_large = session.begin_loop(f"at the start of {self._name}{steps}", nbytes) > thresholds.LARGE_STATE
        if saved is not None and self._place > len(saved.marks):
            raise UsageError(f"the program reaches more loops than in its first run, such as {self._name}; {_AFRESH}")
        items: Iterator[Any] | None
        if saved is not None and (mark := (*saved.marks, saved.next_step)[self._place]) is not None:
            items = self._resume(mark)
            has_inner = self.is_nest = mark.has_inner or self._place < len(saved.marks)
            if self._place == len(saved.marks):
                self._checks_step = session.arrive(self._state.excerpts, self._state.unseen)
                self._directory.settle()
            if items is not None and (has_inner or not is_large or not mark.state.pickled):
                session.marks[self._place] = self._frozen() if mark.state.pickled else self._as_made()
        else:
            items = self._items.begin()
            if saved is not None:  # it had no mark, so it runs again as a whole, with the loops within it
                return items
            session.begin_steps(self._as_made if is_large else self._take, is_first_loop=not self._place)
            with self._spending(self._outer):  # the first step may contain a loop
                session.marks[self._place] = self._as_made() if is_large else self._frozen()
        self._stride.began = time.monotonic()
        return items

    @counts_as("saving")
    def _find_state(self) -> int:
        """Search the variables, and return the size of the state."""
        session, saved = self._session, self._session.saved
        with self._refusals(), without_collections():
            iterator = self._items.as_state()
            self._start_of_items = 0 if iterator is None else self._items.checksum_of_start()
            self._state = Variables(self._frame, self._keep, self._scratch, iterator, self._owners)
            mark, edit = self._saved_mark(), session.state.edit
            if mark and restore_orders(self._state, mark.orders, is_edited=edit is not None and edit.is_edited):
                self._state = Variables(self._frame, self._keep, self._scratch, iterator, self._owners)  # new paths
            self._orders = orders_of(self._state)
            nbytes, shared = _sizes(self._take().state)  # what cannot be kept is refused before the first step
            if saved is None and not self._place:
                growth = self._state.growth()
                session.claim(nbytes + growth.certain, shared + growth.shared)
            batching = None if session.job._config.checkpoint is None else self._items.batching()
            self._start = (
                Start.of((), self._state)
                ._replace(batching=batching and tuple(batching), code=self._digests_of_code())
                .encode()
            )
            for gap in self._state.gaps():
                note_gap(gap)
        return nbytes

    def _digests_of_code(self) -> Mapping[str, str]:
        """Return `Start.code`. That of an outermost loop covers the loops within it."""
        known, key = self._session.code_of_loops, (self._frame.f_code, self._head)
        if key not in known and self._outer is None and self._session.job._config.checkpoint is not None:
            from taskgraph.state.inputs.evidence import (
                digests_of_loop,  # only jobs with checkpoints pay for this import
            )

            known[key] = digests_of_loop(self._code)
        return known.get(key, {})

    def _refuse_edits(self, start: Start) -> None:
        """Stop if this is another computation. The job has compared only the first loop, on the first rank."""
        from taskgraph.state.inputs.evidence import edits_of_loop, reads_of_loop

        if self._outer is None:
            edited = edits_of_loop(self._code, start.code, self._digests_of_code())
            is_read = (lambda path: False) if self._session.job._config.resume == "keep" else reads_of_loop(self._code)
            if (why := Merge(self._state, start).read_edits(edited, is_read)) and (stored := self._session.job._stored):
                raise stored.number.refuse_late(why)

    def _saved_mark(self) -> Mark | None:
        """Return the mark of this loop in the state that is being restored, if there is one."""
        saved = self._session.saved
        marks = () if saved is None else (*saved.marks, saved.next_step)[self._place :]
        return marks[0] if marks and marks[0] is not None and marks[0].loop == self._name else None

    def _warn_of_many(self) -> None:
        runs = [one for one in self._session.marks[-10 * _MANY :] if one is not None and one.loop == self._name]
        is_much = len(runs) > 1 and sum(one.state.nbytes for one in runs) >= _MUCH
        if (len(runs) >= _MANY or is_much) and self._session.meetings.rank == 0:
            self._session.warn_once(self._name, _EACH_A_COPY.format(line=self._line))

    def _settle_items(self) -> None:
        """Give the loop the items of its mark, if it has one, and record them. The ranks then compare their number."""
        session, items = self._session, self._items
        if (mark := self._saved_mark()) is not None:
            run = session.resumption(self._moves)
            items.moves_back = [Relocation(move.new, move.old).copy for move in run.moves]
            if mark.lists and items.lists() and session.other_ranks is None:
                has_changed = restore_lists(items, self._state, mark, run)
            else:
                items.align(mark.items)
                has_changed = not self._owners and restore_length(items, mark, run)
            self.count.steps = items.length
            if has_changed and session.meetings.rank == 0:
                session.warn_once(f"items of {self._name}", _SAVED_ITEMS.format(line=self._line))
            if mark.step is None:
                self._lists = mark.lists
                return
        self._lists = record_lists(items, self._state)

    def _resume(self, mark: Mark) -> Iterator[Any] | None:
        """Restore the state of a mark, and return the items from its step on."""
        if mark.loop != self._name:
            raise UsageError(f"the program is at {self._name}, but was saved at {mark.loop}; {_AFRESH}")
        if (other_ranks := self._session.other_ranks) is not None:
            mark = other_ranks.with_position(mark, self._items)
        now = self.count.steps = self._items.length
        if now != mark.steps and (mark.step is None or (now is not None and now < mark.step)):
            at = "over" if mark.step is None else f"at step {mark.step}"
            raise UsageError(
                f"{self._name} has {now} steps, but when it was saved it had {mark.steps} and was {at}; {_AFRESH}"
            )
        edit = self._session.state.edit
        is_other = edit is not None and edit.is_edited and mark.iterator != self._start_of_items
        is_other = is_other and mark.iterator != self._items.checksum_of_start(as_released=True)
        has_iterator = bool(mark.iterator) and self._state.iterator is not None and not (is_other or other_ranks)
        if mark.iterator and not has_iterator:
            self._state.skip_iterator()
        items = None if mark.step is None else self._items.resume(0 if has_iterator else mark.step, mark.items)
        if mark.step and not has_iterator:
            self._compare_items(mark)
        self._items.moves_back = []
        self._directory.restore(mark.directories, edit, self._moves)
        if mark.state.pickled:
            with self._refusals(), self._state.places_kept():
                mark = self._restore(mark, self._session.resumption(self._moves).moves)
        if has_iterator and items is not None:
            items, self._items.last = self._state.iterator, mark.last_item
        random_state.restore(mark.random)
        self.count.step = (now or 0) if mark.step is None else mark.step
        if items is None:
            self._session.marks[self._place] = self._frozen(is_over=True)
        return items

    def _compare_items(self, mark: Mark) -> None:
        """Say what follows if the items were drawn again, up to the step of a mark."""
        subject = f"the items of the loop in line {self._line}"
        if self._start_of_items and self._session.meetings.rank == 0:
            log.warning("%s were not saved, so their generator was run again for the first %d", subject, mark.step)
        is_same = any(is_same_item(mark.last_item, now) for now in (self._items.last, self._items.last_as_saved))
        if mark.last_item and self._items.last and not is_same:
            why = f"not reproducible: after the resume, item {mark.step} differs from the first run's"
            note_gap(Gap(f"the sequence of {subject}", why, SAME_ITEMS))

    def _restore(self, mark: Mark, moves: Sequence[Relocation]) -> Mark:
        """Restore the values. Paths follow the directories in `moves`."""
        assert self._session.saved is not None
        for move in moves:
            mark = mark._replace(start=move.start(mark.start, self._state))
        if self._session.other_ranks is None:
            with self._session.files.pairing_streams(self._session.saved.outputs, self._state, mark.start):
                self._restore_values(mark)
        else:
            with self._session.converting() as other_ranks:
                unread = () if mark.step is None else self._state.set_by_next_step()
                mark = other_ranks.restore(self._state, mark, self._place, unread, self._drawn())
        for move in moves:
            move.variables(self._state)
        return mark

    def _drawn(self) -> Literal["refuse", "keep"] | None:
        """Return what to do about data that begins differently after an edit. None: it cannot have been drawn anew."""
        session = self._session
        if session.job._config.resume == "changed" or not (session.has_drawn or seeds.has_unseeded_generator()):
            return None
        return "keep" if session.job._config.resume == "keep" else "refuse"

    def _restore_values(self, mark: Mark) -> None:
        edit, start = self._session.state.edit, Start.decode(mark.start)
        has_cause = edit is not None and (edit.is_edited or not all(map(is_credential_variable, edit.environment)))
        if edit is not None and has_cause and not (edit.is_forced or edit.is_extended):
            self._refuse_edits(start)
        owner = f"the loop over tg.steps in line {self._line}"
        with naming_pythons(owner, is_from_file=edit is not None, is_edited=edit is not None and edit.is_edited):
            self._merge_values(mark, start)

    def _merge_values(self, mark: Mark, start: Start) -> None:
        session, edit = self._session, self._session.state.edit
        began, fresh = start.values or {}, Start.decode(self._start).values or {}
        if edit is not None and edit.is_edited and (merge := Merge(self._state, start, takes_stamps=edit.is_forced)):
            drawn = None if edit.is_forced else self._drawn()
            changes = merge.restore(mark.state, may_rename=edit.is_forced, drawn=drawn)
            if changes and session.meetings.rank in edit.listing:
                session.warn_once(changes, f"the program has changed since its checkpoint:\n  {changes}")
            return
        self._start = mark.start  # the saved values count, also as those with which the loop began
        environment = () if edit is None else edit.environment
        rest = Merge(self._state, start) if edit is not None and (environment or is_after_upgrade()) else None
        renewed = [] if rest is None else rest.keep_only_renewed(environment)
        if edit is not None and rest:
            began = {**began, **{path: fresh[path] for path in renewed if path in fresh}}
            self._start = start._replace(values=began).encode()
            if (
                (changes := rest.restore(mark.state, may_rename=False))
                and renewed
                and session.meetings.rank in edit.listing
            ):
                session.warn_once(changes, f"the environment has changed since the checkpoint:\n  {changes}")
        else:
            self._state.restore(mark.state, needs_all=False)
        if self._outer is None and (stale := self._stale(began, fresh)):
            session.stale += [one for one in stale if one not in session.stale]

    def _stale(self, began: Mapping[str, tuple[int, str, str]], fresh: Mapping[str, tuple[int, str, str]]) -> list[str]:
        """Describe the numbers and texts that the loop has not changed, and that are different in this run."""
        others = [path for path, one in began.items() if path in fresh and fresh[path][0] != one[0] and not one[1]]
        of_library = (*(self._owners or ()), *self._state.paths_of_owners())
        others = [path for path in others if not path.startswith(of_library)]
        entries = self._state.entries() if others else {}
        return [
            "{} is {}, not {}".format(path, *shown_change(began[path][2], fresh[path][2]))
            if began[path][2] and fresh[path][2]
            else path
            for path in others
            if path in entries and entries[path].digest == began[path][0] and not is_timer(path, entries)
        ]

    # ---- the end ----

    def _end(self) -> None:
        """Go on after the last step."""
        session = self._session
        can_go_on = self._items.can_go_on and self.count.step == self.count.steps
        self._is_over = True
        trace.reached("state", self)
        saved = session.end_loop(f"at the end of {self._name}", self._step(), lambda: self._take(is_over=not can_go_on))
        self._note_progress(sys.maxsize - 1, sys.maxsize)  # the code after the loop is over when the next one is
        self._note_end(saved, can_go_on=can_go_on)

    def _leave(self) -> None:
        """Go on after ``break``, ``return`` or an exception. Other ranks may not, so this does not communicate."""
        self._session.marks[self._place] = None
        self._session.handlers.leave_loop()
        if self._owners:  # by an exception
            return
        code, offset = self._frame.f_code, self._frame.f_lasti
        last = last_exit(code, self._head) if is_left_on_purpose(code, offset) else BY_EXCEPTION
        self._session.meetings.leave(function_id(code.co_filename, code.co_name), self._frame.f_lineno or 0, last)
        is_break = is_left_as_at_its_end(code, self._head, offset)
        if is_break and not self._session.is_over:
            self.count.step += 1
            self._note_end(None, can_go_on=False)

    @counts_as("saving")
    def _note_end(self, saved: Mark | None, *, can_go_on: bool) -> None:
        """Keep the last state for the way to later loops. `saved` is that state, if a boundary has just taken it."""
        session = self._session
        try:
            with self._spending(self._outer):
                mark = self._take(is_over=True) if saved is None else self._mark(saved.state, is_over=True)
                mark = mark.frozen() if self._outer else session.frozen_at_end(mark, is_saved=saved is not None)
            session.marks[self._place] = mark
        except UsageError as error:  # it matters only if there is another loop
            mark, session.refusal = None, error
        if self._outer is None:
            session.note_end(mark and mark._replace(step=self.count.step), can_go_on=can_go_on)
            session.progress.steps_before += self.count.step

    @counts_as("saving")
    def _take(self, *, is_over: bool = False) -> Mark:
        """Return the mark of this loop as it is now. Its arrays are those of the program."""
        with self._refusals():
            state = self._state.take(is_readable=self._session.job._config.checkpoint is not None)
        for gap in self._state.unsaved_changes(has_steps=self.count.step > 0):
            note_gap(gap)
        return self._mark(state, is_over=is_over)

    @counts_as("saving")
    def _frozen(self, *, is_over: bool = False) -> Mark:
        return self._take(is_over=is_over).frozen()

    def _as_made(self) -> Mark:
        """Return the mark of a loop that has made no step. Its state is whatever the code before it makes."""
        return self._mark(Packed())

    def _mark(self, state: Packed, *, is_over: bool = False) -> Mark:
        step, place = None if is_over else self.count.step, self._items.place() if self._start else b""
        random = random_state.take()
        iterator = self._start_of_items if state.pickled and self._state.iterator is not None else 0
        mark = Mark(step, self.count.steps, state, random, self._name, self._start, {}, place, self._has_inner)
        return mark._replace(
            last_item=self._items.last,
            iterator=iterator,
            directories=self._directory.take(),
            lists=self._lists,
            orders=self._orders,
        )

    def gaps_of(self, error: UsageError) -> list[Gap]:
        """Return why the boundaries are put off, given the error of the last one."""
        cause, effect = error.__context__, "so the steps are no longer saved"
        if isinstance(cause, Refused) and (causes := self._state.causes(has_begun=True)):
            return [
                Gap(one.path, f"{one.why}, created by a step, {effect}", one.remedy, is_lossy=False)
                if one.remedy
                else Gap(one.path, f"impossible to save, {effect}", str(one), is_lossy=False)
                for one in causes
            ]
        path = cause.path if isinstance(cause, Unkeepable) else "the state"
        return [Gap(path, f"impossible to save, {effect}", str(cause or error), is_lossy=False)]

    @contextmanager
    def _refusals(self) -> Iterator[None]:
        try:
            yield
        except Unkeepable as error:
            text = str(error)
            if isinstance(error, Refused):
                causes = self._state.causes(has_begun=bool(self._start)) if hasattr(self, "_state") else []
                text = "\n".join([*map(str, causes), _INSTEAD]) if causes else text
                if self._keep is None:
                    text += f". {_KEEP}"
                text = with_pythons(text)
            raise UsageError(f"the loop over tg.steps in line {self._line}: {text}") from None

    # ---- the step after a boundary ----

    @counts_as("saving")
    def _check_step(self) -> None:
        """Record the state, or compare it with the record of the first run."""
        session, state = self._session, self._state
        if self._snapshot is not None:
            session.record_step(self._snapshot, state.excerpts)
        else:
            given = Circumstances.of_code(state.names_used(), state.set_by_next_step(), has_scratch=bool(self._scratch))
            with moved_back(state, self._moves):
                session.compare_step(state.excerpts(), given)
        self._snapshot = None

    # ---- for `taskgraph check` ----

    def place(self) -> tuple[TaskId, str]:
        """Return the task, and the step that comes next."""
        session = self._session
        where = f"step {self.count.step}"
        if len(session.progress.loops) > 1:
            where = in_nested_loops([loop.counter for loop in session.progress.loops], names_end=False)
        if self._place > 0:
            where += f" (line {self._line}, after {session.progress.steps_before} outer steps)"
        return session.meetings.rank, f"{where}, the end" if self._is_over else where

    def samples(self) -> Mapping[str, Sample]:
        """Return each value that the loop saves, by path."""
        with moved_back(self._state, self._moves):
            entries = self._state.entries()
            return {path: sample_of(path, entries) for path in without_addresses(entries)}

    def excerpts(self) -> Excerpts:
        """Return some numbers of each value, also from within the objects that are a single sample."""
        with moved_back(self._state, self._moves):
            return self._state.excerpts()

    def unseen(self) -> Unseen:
        """Return the objects that cannot be read."""
        return self._state.unseen()

    def copy(self) -> int:
        """Copy the state, and return its size in bytes."""
        return self._take().frozen().state.nbytes


def _sizes(state: Packed) -> tuple[int, int]:
    return state.nbytes, state.shared_bytes
