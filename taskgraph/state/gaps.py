"""What a resume would not bring back. A job with `taskgraph.steps` that has such a gap says ``NOT PROTECTED``."""

from __future__ import annotations

from typing import NamedTuple


class Gap(NamedTuple):
    """One reason why a job is not protected.

    Attributes
    ----------
    subject
        The path of the object, or the name of the file.
    why
        What it is, with its class, and why it is not saved. It follows the subject and "is".
    remedy
        What the user can do, with a line to paste if there is one.
    is_lossy
        Whether a resume gives a wrong result. If not, it only loses work.
    stops_resume
        Whether a resume would end with an error, and not only lack something.
    """

    subject: str
    why: str
    remedy: str
    is_lossy: bool = True
    stops_resume: bool = False

    def __str__(self) -> str:
        return f"{self.subject} is {self.why}. {self.remedy}"


GAPS: dict[str, Gap] = {}
"""The gaps of this process, by subject. The ranks tell them at their next meeting."""


def note_gap(gap: Gap) -> None:
    """Let the job count as not protected. The first gap of a subject stays."""
    GAPS.setdefault(gap.subject, gap)
