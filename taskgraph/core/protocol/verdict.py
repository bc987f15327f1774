"""Decide whether a resumed job is verified, lacks evidence, is in doubt, or is not protected. No I/O.

Rule 1: a job is verified only if each of its resumes has repeated a step that agreed with its first run. Evidence from
    one step says nothing about a resume at another, since unsaved state may change at any time in between.
Rule 2: so a check that has passed verifies no later resume. Its findings belong to the facts under which it ran:
    source, inputs, ranks and versions of libraries. If one of them changes, they are void.
Rule 3: a value that has differed in a repeated step revokes all evidence, earlier or later, since the result may
    already contain the error. Only a passed check that has set this value aside as a timer explains it.
Rule 4: a failed check outweighs a repeated step that agreed. It has compared more steps, and whole values.
Rule 5: no comparison covers an object of which a part cannot be read, so such an object prevents verification.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from enum import IntEnum
from typing import NamedTuple

from taskgraph.core.protocol.paths import differing, listed, matches, outermost

Facts = Mapping[str, str]
"""What a verdict depends on. A key names a fact for people, such as a file, and its value is a digest or a version."""

_MOST_DOUBTS = 100
"""Each snapshot contains the doubts. Beyond this number one entry, which no check can explain, stands for the rest."""


class Assurance(IntEnum):
    """How far the result of a resumed job can be trusted. The highest value among the ranks is that of the job."""

    VERIFIED = 0
    NOT_VERIFIED = 1
    IN_DOUBT = 2
    NOT_PROTECTED = 3


_WORDS = "verified", "not verified", "not verified, and in doubt", "NOT PROTECTED"
_STORED = Assurance.VERIFIED, Assurance.NOT_VERIFIED, Assurance.NOT_PROTECTED, Assurance.IN_DOUBT
"""The result of a check contains an index into this."""


class ResumeVerdict(NamedTuple):
    """A level of assurance, and the reason for it."""

    assurance: Assurance
    reason: str

    def __str__(self) -> str:
        return f"{_WORDS[self.assurance]}: {self.reason}"


class Unseen(NamedTuple):
    """The paths of the saved objects that a comparison says nothing about.

    Attributes
    ----------
    unread
        Those whose values cannot be read.
    copies
        Compiled objects that a resume replaces, each by a copy of its own.
    """

    unread: Sequence[str] = ()
    copies: Sequence[str] = ()

    def joined(self, other: Unseen) -> Unseen:
        """Return the objects of both."""
        return Unseen(_bounded((*self.unread, *other.unread)), _bounded((*self.copies, *other.copies)))

    def verdict(self, excused: Sequence[str]) -> ResumeVerdict | None:
        """Return the best verdict that these objects allow. None: all of them match the excused patterns."""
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
    """Return a clause that names the facts that have changed, or an empty string.

    Only facts that both sides know are compared. Ranks read different files, and a resumed program may skip the import
    of a library.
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
        The time budget, if the check did not fit into it.
    """

    verdict: ResumeVerdict
    facts: Facts
    ignored: tuple[str, ...] = ()
    timers: tuple[str, ...] = ()
    short_budget_s: float | None = None

    def answers(self, facts: Facts, ignored: Iterable[str], budget_s: float) -> bool:
        """Return whether another check with these options would only repeat this one."""
        has_more_time = self.short_budget_s is not None and budget_s > self.short_budget_s
        return not (changes(self.facts, facts) or has_more_time) and set(ignored) == set(self.ignored)

    def encode(self) -> str:
        """Return the result as JSON."""
        return json.dumps(asdict(self) | {"verdict": [_STORED.index(self.verdict.assurance), self.verdict.reason]})

    @classmethod
    def decode(cls, text: str) -> CheckResult | None:
        """Return the result that `encode` has written. Anything else, such as a damaged file, is no evidence."""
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
        Describes the step that the latest resume has repeated, if it agreed with its first run apart from `doubts`.
    doubts
        The paths that have differed in a repeated step, and may be timers as well as lost state.
    check
        The check that was made under the facts of this launch.
    lack
        Why there is no evidence, for the case that there is none.
    unseen
        The objects that any of the resumes has restored without evidence.
    has_uncompared_resume
        Whether an earlier resume had no agreement.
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
        """Return the evidence after a resume on another number of ranks. No check exercises that conversion."""
        has_failed = self.check is not None and self.check.verdict.assurance is Assurance.NOT_PROTECTED
        lack = "the job has resumed on a different number of ranks"
        return replace(self, check=self.check if has_failed else None, lack=lack)

    def agreed(self, agreement: str) -> ResumeEvidence:
        """Return the evidence after a repeated step has agreed with its first run."""
        return replace(self, agreement=agreement)

    def doubted(self, step: str, paths: Iterable[str]) -> ResumeEvidence:
        """Return the evidence after these paths have differed in a repeated step."""
        agreement = f"{step} was repeated and differs only in values that the check has excluded"
        return replace(self, agreement=agreement, doubts=_bounded((*self.doubts, *paths)))

    def restored(self, unseen: Unseen) -> ResumeEvidence:
        """Return the evidence after a resume has restored these objects."""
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
        """Return the part that a snapshot carries to the next launch. The first field of the format is unused."""
        return json.dumps([{}, "" if self.has_uncompared_resume else self.agreement, self.doubts, *self.unseen])
