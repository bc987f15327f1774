"""Decide which outcomes are recorded and replayed, and tell the user what the records show."""

from __future__ import annotations

import os
import pickle
from collections.abc import Iterable, Sequence
from functools import cached_property

from taskgraph.core.protocol.paths import listed
from taskgraph.core.record.words import counted
from taskgraph.core.system.invocation import shown, temporary_directories, working_directory
from taskgraph.core.tasks.pickled_names import load_stored
from taskgraph.notices import say
from taskgraph.pools import messages, sources
from taskgraph.pools.input_files import changed_file, relative_to
from taskgraph.pools.program import PoolProgram
from taskgraph.pools.records import BOUND, FAILED, OUTDATED, SEEDED, CallRecord, RecordedResults
from taskgraph.pools.settings import digests_of_libraries
from taskgraph.pools.traits import differences, names_in
from taskgraph.state.outputs.emptied_files import MOST_FILES
from taskgraph.state.registry.gaps import Gap, GapReporter

_MOST_TRAITS = 64
"""A run of ``main`` stores the traits of this many kinds of call, since each snapshot has them all."""
_NO_EFFECTS = messages.CallEffects()


class Bookkeeper:
    """Keeps the records for the dealer, or for the executor under plain ``python``."""

    def __init__(self, program: PoolProgram, records: RecordedResults) -> None:
        self._program, self.records = program, records
        self._limits = program.attempts, program.call_timeout_s
        # A reporter shows only its first findings, and those about random numbers must not be crowded out.
        self._findings = GapReporter(is_strict=program.is_strict)
        self._of_seeds = GapReporter(is_strict=False)
        self._scratch, self._directory = temporary_directories(os.environ), working_directory()
        self._functions: dict[bytes, tuple[str, set[str]]] = {}
        """By the id of a call's traits, its name and the generators that it seeds by itself."""
        self._forget_run()

    def _forget_run(self) -> None:
        self._inherited = self._reused = self._replayed = 0
        self._room_for_traits = _MOST_TRAITS
        self._written: set[str] = set()
        self._at_position: dict[bytes, messages.CallKey] = {}
        self._unasked: set[bytes] = set()
        """The digests of the inherited records that no call of this run has had."""
        self._displaced: dict[messages.CallKey, messages.CallKey] = {}
        """For calls without a record, the recorded call at their position, if it differs only in its data."""
        self._moved: set[bytes] = set()
        """The digests of calls that had a record, but not for their position."""
        self._seeded: set[messages.CallKey] = set()
        self._compared: dict[tuple[bytes, bytes], bool] = {}

    def begin(self, emptied: Sequence[str] = ()) -> messages.ExecutorSetup:
        """Prepare for a run of ``main``, given the files that the script has emptied."""
        records, program = self.records, self._program
        self._warn_of_taken_seeds()
        self._forget_run()
        records.begin()
        records.sources, changes = sources.compare(records.sources)
        settings, as_released = program.library_settings, records.python is not None
        changed = {one for one, old in records.settings.items() if settings.get(one, old) != old}
        if changed and as_released:
            changed -= {one for one, _ in digests_of_libraries(as_released=True).items() & records.settings.items()}
        changes += [f"the script has changed {one}" for one in records.settings if one in changed]
        records.settings = settings
        for record in records:
            if record.flags & OUTDATED and not program.keeps_outdated:
                continue
            self._inherited += not record.flags & FAILED
            if changes and not program.keeps_outdated:
                records.update(record._replace(flags=record.flags | OUTDATED))
                continue
            records.update(record._replace(flags=record.flags & ~OUTDATED))
            self._at_position[record.key[messages.KEY_POSITION]] = record.key
            self._unasked.add(record.key[messages.KEY_DIGEST])
            if record.flags & SEEDED:
                self._seeded.add(record.key)
        if changes and self._inherited:
            self._explain_outdated(listed(changes, "; "))
        return messages.ExecutorSetup(
            self._released_salt if records.by_layout else program.salt,
            records.width,
            program.is_strict,
            dict(records.files),
            list(emptied),
            self.seeds,
            program.read_later,
            as_released,
            records.by_layout,
        )

    @cached_property
    def _released_salt(self) -> bytes:
        return self._program.released_salt(self.records.python is not None)

    @property
    def seeds(self) -> messages.PoolSeeds:
        """What the random numbers follow from."""
        return self._program.seeds(self.records.entropy)

    def _explain_outdated(self, changes: str) -> None:
        if self._program.keeps_outdated:
            say(f"resume='keep' keeps the recorded results, although {changes}")
        else:
            self._findings.ask(
                f"the recorded results are not reused: {changes}. If that does not affect them, stop the job and run "
                "it with resume='keep' or TASKGRAPH_RESUME=keep",
                changes,
            )

    def note_submission(self, submitted: messages.SubmitCalls) -> None:
        """Take in what accompanies new calls."""
        for key, traits in submitted.traits.items():
            self._functions[key] = min(names_in(traits, "function")), names_in(traits, "seeds")
            self.note_sources((sources.PACKAGE + name, "") for name in names_in(traits, "package"))
            if self._room_for_traits:
                self._room_for_traits -= 1
                self.records.traits[key] = traits
        for failure in submitted.handled:
            self._record(failure, pickle.dumps((failure.kind, failure.value, failure.text, self._limits)), FAILED)

    def note_sources(self, items: Iterable[tuple[str, str]]) -> None:
        """Take in what workers have imported."""
        for name, digest in items:
            if not sources.merge(self.records.sources, name, digest):
                why = "in use in two versions: it was edited while the job ran, and a new process has imported it"
                self._findings.report(Gap(f"the module {name}", why, "Run the job again, and edit a copy meanwhile"))

    def answer(self, call: messages.PackedCall) -> messages.CallOutcome | None:
        """Return the recorded outcome of a new call, or None."""
        records, key = self.records, call.key
        is_known = key[messages.KEY_DIGEST] in self._unasked
        self._unasked.discard(key[messages.KEY_DIGEST])
        if (record := records.find(key)) is None:
            if is_known:
                self._moved.add(key[messages.KEY_DIGEST])
            self._explain_miss(key)
            return None
        effects = records.effects_of(record)
        seed = None if effects is None else effects.seed
        if seed is None and record.flags & SEEDED:  # from an earlier release
            seed = self._program.seed
        if seed not in (None, call.seed):
            name = self._name(key)
            self._findings.ask(f"a call of {name} differs from the recorded one in its seed", ("miss", name))
            records.remove(record)
            return None
        if effects and effects.inputs and (path := changed_file(self._directory, effects.inputs, records.files)):
            name = self._name(key)
            self._findings.ask(
                f"a call of {name} differs from the recorded one in the file {shown(path)}", ("miss", name)
            )
            records.remove(record)
            return None
        outcome = messages.CallOutcome(key, "returned", records.read(record), effects=effects, is_reused=True)
        if record.flags & FAILED:
            kind, value, text, limits = load_stored(outcome.value)
            if self._program.retry_failed or (kind == "crashed" and limits != self._limits):
                records.remove(record)
                return None
            outcome = messages.CallOutcome(key, kind, value, text, effects=effects, is_reused=True)
            self._replayed += 1
        else:
            self._reused += 1
        records.update(record._replace(key=key, run=records.run))
        return outcome

    def note_start(self, key: messages.CallKey) -> None:
        """Note that a call is about to be computed."""
        self.records.passed = max(self.records.passed, key[messages.KEY_POSITION])

    def note_outcome(self, outcome: messages.CallOutcome) -> None:
        """Record a call's result, and warn of what the call has done."""
        self.note_start(outcome.key)
        if outcome.effects is not None:
            for subject, text in outcome.effects.warnings:
                self._findings.ask(text, subject)
            if outcome.key in self._displaced and self._drawn_from_seed(outcome):
                self._seeded.add(outcome.key)
        if outcome.kind == "returned":
            self._record(outcome, outcome.value, 0)

    def inherit(self, outcome: messages.CallOutcome) -> None:
        """Record the result of a call that an earlier run of ``main`` has submitted."""
        if outcome.kind == "returned" and self.records.find(outcome.key) is None:
            self._inherited += self._record(outcome, outcome.value, 0)

    def forget_failures(self, causes: Sequence[messages.CallOutcome]) -> None:
        """Remove the failures that have ended ``main``, since the user will try to mend their cause.

        If one of them was replayed, it had only seemed to be handled, as in `asyncio.gather`. So may all others.
        """
        keys, is_any_suspect = {cause.key for cause in causes}, any(cause.is_reused for cause in causes)
        for record in self.records if causes else ():
            if record.flags & FAILED and (is_any_suspect or record.key in keys):
                self.records.remove(record)

    def summarize(self) -> None:
        """Say what has become of the records with which the last run of ``main`` began."""
        self._warn_of_taken_seeds()
        if self._inherited:
            say(f"the pool has reused {self._reused} of {self._inherited} recorded results")
        if other := {
            self._name(new) for new, old in self._displaced.items() if old[messages.KEY_DIGEST] in self._unasked
        }:
            say(f"calls of {listed(sorted(other))} had other arguments or data than the recorded calls")
        if self._moved and (moved := sum(self._has_moved(record) for record in self.records)):
            say(f"{counted(moved, 'recorded call')} came at another position, and thus with another seed")
        if self._replayed:
            say(
                f"the pool has replayed {counted(self._replayed, 'failure')} that main had handled before. To run "
                "such calls again, pass retry_failed=True"
            )

    def _has_moved(self, record: CallRecord) -> bool:
        is_unused = record.run < self.records.run and record.flags & (BOUND | OUTDATED) == BOUND
        return is_unused and record.key[messages.KEY_DIGEST] in self._moved

    def _record(self, outcome: messages.CallOutcome, value: bytes, flags: int) -> bool:
        effects = outcome.effects or _NO_EFFECTS
        if effects.wrote_to_map or effects.mistake:  # a replay would not write it, or not end the job
            return False
        if effects.drew or outcome.kind == "crashed":
            flags |= BOUND | SEEDED if self._drawn_from_seed(outcome) else BOUND
        stored = outcome.effects and effects._replace(inputs=relative_to(self._directory, effects.inputs))
        if not self.records.add(outcome.key, value, flags, stored):
            return False
        for path in effects.files:
            if path not in self._written and (path in self.records.files or len(self.records.files) < MOST_FILES):
                self._written.add(path)
                self.records.files[path] = outcome.key[messages.KEY_DIGEST].hex()
        for name, directory in self._scratch.items():
            is_returned = not flags & FAILED and os.fsencode(directory) in value
            if is_returned or any(path.startswith(directory + os.sep) for path in effects.files):
                self.records.sources[f"${name}"] = directory
        return True

    def _name(self, key: messages.CallKey) -> str:
        return self._functions[key[messages.KEY_TRAITS]][0]

    def _drawn_from_seed(self, outcome: messages.CallOutcome) -> set[str]:
        """Return the global generators that a call has used without seeding them by itself."""
        _, seeded = self._functions.get(outcome.key[messages.KEY_TRAITS], ("", set()))
        return set((outcome.effects or _NO_EFFECTS).drew) - seeded

    def _warn_of_taken_seeds(self) -> None:
        # Only the end of a run shows that a recorded call was skipped, and has not merely moved.
        for new, old in self._displaced.items():
            if new in self._seeded and old in self._seeded and old[messages.KEY_DIGEST] in self._unasked:
                self._of_seeds.ask(
                    f"a call of {self._name(new)} got the seed that a call with other arguments had in an earlier run, "
                    "so both drew the same random numbers. If main skips finished items, submit them all, or draw "
                    "from np.random.default_rng(item) within the call",
                    "taken seed",
                )
                return

    def _explain_miss(self, key: messages.CallKey) -> None:
        old = self._at_position.get(key[messages.KEY_POSITION])
        if old is not None and old[messages.KEY_DIGEST] != key[messages.KEY_DIGEST]:
            pair = old[messages.KEY_TRAITS], key[messages.KEY_TRAITS]
            if pair not in self._compared:
                self._compared[pair] = self._compare(old, key)
            if self._compared[pair]:
                self._displaced[key] = old

    def _compare(self, old: messages.CallKey, new: messages.CallKey) -> bool:
        """Say how the traits of two calls of one function differ. Return True if they are known not to."""
        before, now = (self.records.traits.get(key[messages.KEY_TRAITS]) for key in (old, new))
        if before is None or now is None or names_in(before, "function") != names_in(now, "function"):
            return old[messages.KEY_TRAITS] == new[messages.KEY_TRAITS]
        if found := differences(before, now):
            name = self._name(new)
            self._findings.ask(f"a call of {name} differs from the recorded one in {listed(found)}", ("miss", name))
        return not found
