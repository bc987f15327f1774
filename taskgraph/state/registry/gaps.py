"""Report state that a failure would lose, in the same way for every kind of program.

Such state is called a *gap*. Graphs, loops and the trainer each find gaps by their own means. This module gives their
findings the label ``NOT PROTECTED``, reports each one once, and turns them into errors unless ``strict=False``.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.warning_handler import warn_anyway
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError

log = shared_logger(__name__)

MOST_FINDINGS = 8
"""A job reports at most this many gaps, and at most this many questions (see `GapReporter`)."""

_LABEL = "NOT PROTECTED"


class Gap(NamedTuple):
    """One reason why a job is not protected.

    Attributes
    ----------
    subject
        The path of the object, or the name of the file.
    why
        What the subject is, including its class, and why it is not saved. It completes the sentence "<subject> is ...".
    remedy
        What the user can do, if possible with a line of code to paste.
    is_lossy
        Whether a resume would give a wrong result. If not, a failure only costs work, so the gap is never an error.
    stops_resume
        Whether a resume would fail with an error, instead of continuing without this state.
    """

    subject: str
    why: str
    remedy: str
    is_lossy: bool = True
    stops_resume: bool = False

    @property
    def brief(self) -> str:
        """The gap without its remedy."""
        return f"{self.subject} is {self.why}"

    def __str__(self) -> str:
        return f"{self.brief}. {self.remedy}"


def labeled(finding: Gap | str) -> str:
    """Return a finding with the label that users and their scripts search for."""
    return f"{_LABEL}: {finding}"


class GapReporter:
    """Reports the findings of one job in one process, each at most once.

    A *gap* is a certain finding: it gets the label, and is an error in a strict job unless it costs only time. A
    *question* is a finding that may be harmless, and only causes a warning.

    Parameters
    ----------
    is_strict
        Whether a gap is an error.
    warn
        Shows a warning, given its text and its key. By default, only the first rank that has a warning shows it.

    Attributes
    ----------
    gaps
        The reported gaps, by key. Other threads read this dictionary, so it is replaced instead of modified.
    doubts
        The subjects of the questions that were asked as a `Gap`, meaning state that is possibly not protected.
    refusal
        The error that was raised for a gap in a strict job. It is kept because the program may have caught it.
    """

    def __init__(self, *, is_strict: bool, warn: Callable[[str, object], None] | None = None) -> None:
        self.is_strict, self._warn = is_strict, warn or partial(warn_anyway, log)
        self.gaps: dict[object, Gap | str] = {}
        self.doubts: tuple[str, ...] = ()
        self.refusal: UsageError | None = None
        self._asked: set[object] = set()

    @property
    def reasons(self) -> tuple[str, ...]:
        """Why the job is not protected."""
        return tuple(gap.brief if isinstance(gap, Gap) else gap for gap in self.gaps.values())

    def report(self, gap: Gap | str, key: object = None, *, may_raise: bool = True) -> None:
        """Report a gap, unless one with the same key is known. The default key is its subject, or its text.

        Raises
        ------
        UsageError
            The job is strict, and the gap is lossy.
        """
        key = key or (gap.subject if isinstance(gap, Gap) else gap)
        is_new = key not in self.gaps and len(self.gaps) < MOST_FINDINGS
        if is_new:
            self.gaps = self.gaps | {key: gap}
        if may_raise and (isinstance(gap, str) or gap.is_lossy):
            self.refuse(gap)
        if is_new:
            self._warn(labeled(gap), key)

    def refuse(self, finding: Gap | str) -> None:
        """Raise `UsageError` for a finding if the job is strict."""
        if self.is_strict:
            # A remedy may end with code to paste, which nothing must follow on its line.
            end = "\n" if "\n" in str(finding) else ". "
            self.refusal = UsageError(f"{labeled(finding)}{end}To accept the risk, pass strict=False")
            raise self.refusal

    def ask(self, question: Gap | str, key: object) -> None:
        """Warn about something that may be harmless. Questions have a separate limit, so they never displace a gap."""
        if key not in self._asked and key not in self.gaps and len(self._asked) < MOST_FINDINGS:
            self._asked.add(key)
            if isinstance(question, Gap):
                self.doubts += (question.subject,)
                question = f"possibly {labeled(question)}"
            self._warn(question, key)


GAPS: dict[str, Gap] = {}
"""The gaps of this process under `taskgraph.steps`, by subject. The ranks exchange them at their next meeting."""


def note_gap(gap: Gap) -> None:
    """Record a gap in `GAPS`, so that the job reports it. Only the first gap of each subject is kept."""
    GAPS.setdefault(gap.subject, gap)
