"""Decide what a rank of the new job gets of each value.

The user's rule comes first, then a declared one, then the first row that fits:

=================================================== ================================================================
the loop has not changed it                         what the code before the loop has made
the program sets it before it reads it              anything
replicated: by an adapter, or by the evidence       the saved value
a generator that differs between ranks              its own; a new rank gets a new stream
a list or a dictionary that only rank 0 has changed that of rank 0, on rank 0
a time, or a file that is open for writing          its own
anything else                                       a refusal
=================================================== ================================================================
"""

from __future__ import annotations

from enum import Enum, IntEnum, auto
from typing import Literal

from taskgraph.data_classes import NamedTuple

Drawn = Literal["refuse", "keep"] | None
"""What to do about data that may have been drawn anew, as in `state.saving.edits`. None: it cannot have been."""


class Digests(NamedTuple):
    """The digests that some ranks have of one value.

    Attributes
    ----------
    ranks
        How many ranks have the value.
    common
        Their digest, or None if they differ.
    total
        The sum of all of them.
    """

    ranks: int = 0
    common: int | None = None
    total: int = 0

    @classmethod
    def of(cls, digest: int | None) -> Digests:
        """Return those of one rank. None: it does not have the value."""
        return cls() if digest is None else cls(1, digest, digest)

    def merged(self, other: Digests) -> Digests:
        """Return those of the ranks of both."""
        if not (self.ranks and other.ranks):
            return self if self.ranks else other
        common = self.common if self.common == other.common else None
        return Digests(self.ranks + other.ranks, common, self.total + other.total)

    def agree(self, ranks: int) -> bool:
        """Return whether all `ranks` ranks have the same value, or none has any."""
        return not self.ranks or (self.ranks == ranks and self.common is not None)


class Sort(IntEnum):
    """What a value is. If the ranks disagree, the last one counts."""

    REFERENCE = auto()
    """An object whose parts are values of their own, or another name of a value."""
    TIME = auto()
    FILE = auto()
    ITEM = auto()
    """What the loop has put into a list or a dictionary."""
    CONTAINER = auto()
    GENERATOR = auto()
    PLAIN = auto()
    DATA = auto()


class Claim(IntEnum):
    """What is said of a value. The last one counts."""

    NONE = auto()
    OWN = auto()
    SAME = auto()
    RULE = auto()


class ValueEvidence(NamedTuple):
    """What some ranks show of one value.

    Attributes
    ----------
    began, saved, now
        Its digests on old ranks as the loop began and at the checkpoint, and on new ranks as it begins now.
    changes, is_changed_by_first
        How many old ranks have changed it, and whether rank 0 is one of them.
    is_read
        Whether the program may read it before it sets it.
    misfits
        Whether the saved value cannot take the place of the one that the loop begins with now, as with another shape.
    begins_otherwise
        Whether a rank that has changed it began with another value than the new rank that has looked at it.
    is_unstored
        Whether the checkpoint lacks its content, as that of a large array which has not changed.
    """

    began: Digests = Digests()
    saved: Digests = Digests()
    now: Digests = Digests()
    changes: int = 0
    is_changed_by_first: bool = False
    sort: Sort = Sort.REFERENCE
    claim: Claim = Claim.NONE
    is_read: bool = False
    misfits: bool = False
    begins_otherwise: bool = False
    is_unstored: bool = False

    def merged(self, other: ValueEvidence) -> ValueEvidence:
        """Return what the ranks of both show. The order does not matter."""
        return ValueEvidence(
            self.began.merged(other.began),
            self.saved.merged(other.saved),
            self.now.merged(other.now),
            self.changes + other.changes,
            self.is_changed_by_first or other.is_changed_by_first,
            max(self.sort, other.sort),
            max(self.claim, other.claim),
            self.is_read or other.is_read,
            self.misfits or other.misfits,
            self.begins_otherwise or other.begins_otherwise,
            self.is_unstored or other.is_unstored,
        )


class ValueFate(Enum):
    """What a new rank gets."""

    BY_RULE = auto()
    AS_MADE = auto()
    """What its code before the loop has made."""
    UNREAD = auto()
    SAVED = auto()
    STREAM = auto()
    OF_FIRST = auto()
    OWN = auto()
    """That of the old rank with its number, or else of the last one."""
    DRAWN = auto()
    """A refusal of data that may have been drawn anew."""
    REFUSED = auto()


def decide(seen: ValueEvidence, old: int, new: int, drawn: Drawn = None) -> ValueFate:
    """Return what becomes of a value, given the evidence of all `old` and `new` ranks."""
    if seen.claim is Claim.RULE:
        return ValueFate.BY_RULE
    began_alike = seen.began.agree(old)
    begins_the_same = began_alike and seen.now.agree(new) and seen.now.common == seen.began.common
    if not seen.changes:
        return _unchanged(seen, drawn) if began_alike and not begins_the_same else ValueFate.AS_MADE
    if not seen.is_read:
        return ValueFate.UNREAD
    if seen.saved.agree(old) and not seen.misfits and _is_replicated(seen, old, new, begins_the_same):
        return ValueFate.SAVED
    if seen.sort is Sort.GENERATOR:
        return ValueFate.STREAM
    is_of_first = old > 1 and seen.changes == 1 and seen.is_changed_by_first
    if is_of_first and seen.sort in (Sort.CONTAINER, Sort.ITEM, Sort.REFERENCE) and not seen.begins_otherwise:
        return ValueFate.OF_FIRST
    if (seen.sort in (Sort.TIME, Sort.FILE) or seen.claim is Claim.OWN) and not seen.misfits:
        return ValueFate.OWN
    return ValueFate.REFUSED


def starts_differently(seen: ValueEvidence) -> bool:
    """Return whether the initial value on the new ranks differs from that on the old ones.

    Clock readings, files and generators are left out, since they differ by nature.
    """
    if not (seen.began.ranks and seen.now.ranks) or seen.sort in (Sort.REFERENCE, Sort.TIME, Sort.FILE, Sort.GENERATOR):
        return False
    return seen.now.common is None or seen.now.common != seen.began.common


def _unchanged(seen: ValueEvidence, drawn: Drawn) -> ValueFate:
    """Decide a value that was the same on all old ranks, and begins otherwise now."""
    is_data = seen.sort in (Sort.DATA, Sort.CONTAINER) and seen.began.ranks and seen.now.ranks
    if drawn is None or not is_data or seen.misfits:
        return ValueFate.AS_MADE
    is_wanted = drawn == "keep" or seen.claim is Claim.SAME
    return ValueFate.SAVED if is_wanted and not seen.is_unstored else ValueFate.DRAWN


def _is_replicated(seen: ValueEvidence, old: int, new: int, begins_the_same: bool) -> bool:
    """Return whether all ranks are meant to have a value on which the old ones agree. One alone shows nothing."""
    if seen.claim is Claim.SAME or seen.sort is Sort.REFERENCE or not seen.saved.ranks:
        return True
    if seen.sort is Sort.GENERATOR:
        return old > 1 or seen.now.agree(new)
    return old > 1 and begins_the_same
