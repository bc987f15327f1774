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
    """

    subject: str
    why: str
    remedy: str
    is_lossy: bool = True

    def __str__(self) -> str:
        return f"{self.subject} is {self.why}. {self.remedy}"


GAPS: dict[str, Gap] = {}
"""The gaps of this process, by subject. The ranks tell them at their next meeting."""


def note_gap(gap: Gap) -> None:
    """Let the job count as not protected. The first gap of a subject stays."""
    GAPS.setdefault(gap.subject, gap)


def how_to_save(cls: type, *, is_made_in_loop: bool = False) -> str:
    """Return the lines that teach taskgraph a class whose objects have state."""
    restore = "make=lambda state: ..." if is_made_in_loop else "restore=lambda obj, state: ..."
    return f"Before the loop, write\n    {_call(cls)}, save=lambda obj: ..., {restore})"


def how_to_register(cls: type, *, is_made_in_loop: bool = False, has_place: bool = True) -> str:
    """Return the lines for the very part that has no pickle, which may be scratch. Never use them for its owner.

    Parameters
    ----------
    has_place
        Whether the code before the loop makes the place that refers to such an object.
    """
    scratch = "scratch=True" if has_place else "scratch=True, make=lambda: ..."
    return (
        f"{how_to_save(cls, is_made_in_loop=is_made_in_loop)}\n"
        f"  or, if the result does not depend on what such an object holds,\n    {_call(cls)}, {scratch})"
    )


def _call(cls: type) -> str:
    return f'tg.register("{cls.__module__}.{cls.__qualname__}"'
