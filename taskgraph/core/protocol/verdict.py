"""Decide how far the result of a resumed job can be trusted: verified, not verified, in doubt, or not protected.

A resume gives a wrong result if the program has state that was not saved. There are two kinds of evidence about that.
After a resume, the job *repeats a step* and compares its values with those from before the failure. A *check* is a run
of ``taskgraph check``, whose result is stored beside the checkpoints.

1. A job is verified only if, after each of its resumes, the repeated step agreed with its original run. Evidence from
   one step says nothing about a resume at another, since unsaved state may change at any time in between.
2. For the same reason, a passed check does not verify a later resume. The findings of a check hold only for the *facts*
   under which it ran: the source code, inputs, ranks and library versions. If any of these changes, the check is
   ignored.
3. A value that differed in a repeated step is a *doubt*. It overrides all earlier and later evidence, since the result
   may already contain the error. A doubt is *excused* only by a passed check that identified the value as a timer, or
   was told to ignore it.
4. A failed check outweighs a repeated step that agreed, because a check compares more steps, and whole values rather
   than samples.
5. An object that is partly unreadable cannot be compared, so it prevents verification.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, field, replace
from enum import IntEnum

from taskgraph.core.protocol.paths import differing, listed, matches, outermost
from taskgraph.data_classes import NamedTuple, dataclass

Facts = Mapping[str, str]
"""The conditions under which a check is valid: for each readable name, such as a file name, a digest or a version."""

_MOST_DOUBTS = 100
"""The maximum number of paths in a list of doubts or unseen objects, which every snapshot has to carry.

Any further paths are replaced by a single entry that no check can excuse.
"""


class Assurance(IntEnum):
    """How far the result of a resumed job can be trusted. The job gets the highest (worst) value among its ranks."""

    VERIFIED = 0
    NOT_VERIFIED = 1
    IN_DOUBT = 2
    NOT_PROTECTED = 3


_WORDS = "verified", "not verified", "not verified, and in doubt", "NOT PROTECTED"
_STORED = Assurance.VERIFIED, Assurance.NOT_VERIFIED, Assurance.NOT_PROTECTED, Assurance.IN_DOUBT
"""The assurances in the order of their codes in a stored `CheckResult`, which differs from the order in `Assurance`."""


class ResumeVerdict(NamedTuple):
    """A level of assurance, and the reason for it."""

    assurance: Assurance
    reason: str

    def __str__(self) -> str:
        return f"{_WORDS[self.assurance]}: {self.reason}"


class Unseen(NamedTuple):
    """The paths of the saved objects whose correct restoration no comparison can confirm.

    Attributes
    ----------
    unread
        Objects whose values taskgraph cannot read.
    copies
        Compiled objects that a resume replaces with separate copies, which may break references between them.
    """

    unread: Sequence[str] = ()
    copies: Sequence[str] = ()

    def joined(self, other: Unseen) -> Unseen:
        """Return the union of these objects and `other`."""
        return Unseen(_bounded((*self.unread, *other.unread)), _bounded((*self.copies, *other.copies)))

    def verdict(self, excused: Sequence[str]) -> ResumeVerdict | None:
        """Return the best verdict that these objects allow, or None if all of them match the `excused` patterns."""
        unread, copies = (listed(outermost(path for path in paths if not matches(path, excused))) for paths in self)
        if copies:
            why = (
                f"a resume makes separate copies of the compiled objects {copies}, and may break the references "
                "between them"
            )
            return ResumeVerdict(Assurance.IN_DOUBT, why)
        why = f"taskgraph cannot read {unread}, and so cannot tell whether all state is restored"
        return ResumeVerdict(Assurance.NOT_VERIFIED, why) if unread else None


def _bounded(paths: Iterable[str]) -> tuple[str, ...]:
    unique = tuple(dict.fromkeys(paths))
    return (*unique[:_MOST_DOUBTS], "further values") if unique[_MOST_DOUBTS:] else unique


def changes(then: Facts, now: Facts) -> str:
    """Return a clause that names the facts that differ between `then` and `now`, or an empty string.

    Only facts that occur on both sides are compared, because different ranks read different files, and a resumed
    program may skip the import of a library.
    """
    names = differing(then, now, only_common=True)
    return f"{listed(names)} {'has' if len(names) == 1 else 'have'} changed" if names else ""


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The outcome of ``taskgraph check``, as it is stored beside the checkpoints.

    Attributes
    ----------
    ignored
        The paths and patterns that the user has excluded from the comparison.
    timers
        The paths that the check has recognized as readings of a clock.
    short_budget_s
        The check's time budget in seconds if the budget was too short for a full check, or else None.
    """

    verdict: ResumeVerdict
    facts: Facts
    ignored: tuple[str, ...] = ()
    timers: tuple[str, ...] = ()
    short_budget_s: float | None = None

    def answers(self, facts: Facts, ignored: Iterable[str], budget_s: float) -> bool:
        """Return whether this result makes a new check with these facts and options unnecessary."""
        has_more_time = self.short_budget_s is not None and budget_s > self.short_budget_s
        return not (changes(self.facts, facts) or has_more_time) and set(ignored) == set(self.ignored)

    def encode(self) -> str:
        """Return the result as JSON."""
        return json.dumps(asdict(self) | {"verdict": [_STORED.index(self.verdict.assurance), self.verdict.reason]})

    @classmethod
    def decode(cls, text: str) -> CheckResult | None:
        """Decode the result of `encode`. Return None for anything else, such as a corrupted file."""
        try:
            fields = json.loads(text)
            assurance, reason = fields["verdict"]
            verdict, budget_s = ResumeVerdict(_STORED[assurance], str(reason)), fields["short_budget_s"]
            ignored, timers = (tuple(map(str, fields[name])) for name in ("ignored", "timers"))
            return cls(verdict, dict(fields["facts"]), ignored, timers, None if budget_s is None else float(budget_s))
        except (ValueError, TypeError, LookupError):
            return None


@dataclass(frozen=True, slots=True)
class ResumeEvidence:
    """What one rank knows about the resumes of its job.

    Attributes
    ----------
    agreement
        A description of the step that was repeated after the latest resume, if it agreed with its original run except
        for `doubts`. Otherwise empty.
    doubts
        The paths of the values that have differed in a repeated step. They may be harmless timers, or lost state.
    check
        The result of a check whose facts match this launch, or None.
    lack
        The reason to report if the job is not verified because `agreement` is empty.
    unseen
        The objects that any of the resumes has restored, but that no comparison covers.
    has_uncompared_resume
        Whether some earlier resume was not followed by a repeated step that agreed.
    """

    agreement: str = ""
    doubts: tuple[str, ...] = ()
    check: CheckResult | None = None
    lack: str = "no step was repeated and compared after the resume"
    unseen: Unseen = field(default_factory=Unseen)
    has_uncompared_resume: bool = False

    @classmethod
    def of_resume(cls, saved: str, facts: Facts, check: CheckResult | None) -> ResumeEvidence:
        """Return the evidence right after a resume. `saved` comes from `encode`, and is empty for the first resume."""
        check = None if check is None or changes(check.facts, facts) else check
        if not saved:
            return cls(check=check)
        _, agreement, doubts, *unseen = json.loads(saved)
        return cls("", tuple(doubts), check, unseen=Unseen(*map(tuple, unseen)), has_uncompared_resume=not agreement)

    def converted(self) -> ResumeEvidence:
        """Return the evidence after a resume on a different number of ranks.

        No check tests such a redistribution of the state, so only a failed check still counts.
        """
        has_failed = self.check is not None and self.check.verdict.assurance is Assurance.NOT_PROTECTED
        lack = "the job has resumed on a different number of ranks"
        return replace(self, check=self.check if has_failed else None, lack=lack)

    def agreed(self, agreement: str) -> ResumeEvidence:
        """Return the evidence after a repeated step has agreed with its original run."""
        return replace(self, agreement=agreement)

    def doubted(self, step: str, paths: Iterable[str]) -> ResumeEvidence:
        """Return the evidence after the values at `paths` have differed in the repeated `step`.

        The `agreement` that is set here is shown only if a check excuses all doubts.
        """
        agreement = f"{step} was repeated and differs only in values that the check has excluded"
        return replace(self, agreement=agreement, doubts=_bounded((*self.doubts, *paths)))

    def restored(self, unseen: Unseen) -> ResumeEvidence:
        """Return the evidence after a resume has restored the `unseen` objects."""
        return replace(self, unseen=self.unseen.joined(unseen))

    @property
    def has_passed_check(self) -> bool:
        """Whether the program has passed a check under the facts of this launch."""
        return self.check is not None and self.check.verdict.assurance is Assurance.VERIFIED

    @property
    def excused(self) -> tuple[str, ...]:
        """The paths and patterns that may differ, according to a check that has passed."""
        if self.check is None or not self.has_passed_check:
            return ()
        return *self.check.ignored, *self.check.timers

    @property
    def verdict(self) -> ResumeVerdict:
        """The verdict that follows from this evidence."""
        checked = None if self.check is None else self.check.verdict
        if checked is not None and checked.assurance is Assurance.NOT_PROTECTED:
            return checked
        if unexplained := outermost(path for path in self.doubts if not matches(path, self.excused)):
            return ResumeVerdict(Assurance.IN_DOUBT, f"a repeated step gave different values for {listed(unexplained)}")
        if checked is not None and checked.assurance is Assurance.IN_DOUBT:
            return checked
        if limited := self.unseen.verdict(self.excused):
            return limited
        if not self.agreement:
            return ResumeVerdict(Assurance.NOT_VERIFIED, self.lack)
        if self.has_uncompared_resume:
            return ResumeVerdict(Assurance.NOT_VERIFIED, "no step was repeated and compared after an earlier resume")
        return ResumeVerdict(Assurance.VERIFIED, self.agreement)

    def encode(self) -> str:
        """Return the evidence that a snapshot carries to the next launch. The first field of the format is unused."""
        return json.dumps([{}, "" if self.has_uncompared_resume else self.agreement, self.doubts, *self.unseen])
