"""The two ends of a channel, as protocols. `taskgraph._native.channels.channel` implements them."""

from __future__ import annotations

import reprlib
from functools import lru_cache
from hashlib import blake2b
from itertools import repeat
from typing import Any, Protocol

from taskgraph.errors import UsageError
from taskgraph.ids import ChannelId, DelayedTag, Tag, TaskId
from taskgraph.limits import DEEPEST_VALUE

LONGEST_DELAY = 4096


class InboundChannel(Protocol):
    """The receiving end of a channel. It delivers the one value that the other task puts in each epoch."""

    @property
    def id(self) -> ChannelId:
        """The channel: source, destination, tag."""

    @property
    def task(self) -> TaskId:
        """The task at the other end."""

    @property
    def tag(self) -> Tag:
        """The name of the channel."""

    def get(self, copy: bool = True) -> Any:
        """Return this epoch's value.

        Parameters
        ----------
        copy
            If False, the tasks of a process share one result of a collective instead of each getting a copy. Its arrays
            are read-only and valid until the epoch ends. Do not modify tensors or other objects in it.

        Returns
        -------
        object
            The value that the sender put, with the same type. An array has the same dtype, shape and bytes, and belongs
            to the caller: it is writable, shares no memory, and may be kept after the epoch. A second call in the same
            epoch returns the same object. With ``delay=d``, this is the value put `d` epochs earlier, or None in the
            job's first `d` epochs.

        Raises
        ------
        GraphError
            `get` was called outside the channel's processor.
        """


class OutboundChannel(Protocol):
    """The sending end of a channel. It takes exactly one value in each epoch."""

    @property
    def id(self) -> ChannelId:
        """The channel: source, destination, tag."""

    @property
    def task(self) -> TaskId:
        """The task at the other end."""

    @property
    def tag(self) -> Tag:
        """The name of the channel."""

    def put(self, value: object, copy: bool = True) -> None:
        """Send this epoch's value to the task at the other end. Call it exactly once per epoch.

        Parameters
        ----------
        value
            An array arrives with its dtype, shape and bytes. NumPy scalars, subclasses of ndarray and all other objects
            are pickled (protocol 5) and keep their type. The value is copied, so later changes do not affect the
            receiver.
        copy
            If False, send a large array directly from its own memory, which helps when it does not fit in memory twice.
            The array is read-only until the epoch ends. Do not modify it through an existing view either, or the
            receiver might see the change.

        Raises
        ------
        GraphError
            `put` was called twice in one epoch (this ends the job even if the error is caught), or outside the
            channel's processor, or the value is a memoryview or cannot be pickled.
        """


def channel_key(channel: ChannelId) -> int:
    """Return the 64-bit key that identifies a channel in messages. It is a hash, so all ranks compute the same key."""
    source, destination, tag = channel
    text = f"{source}>{destination}:{type(tag).__name__}:{tag}".encode()
    return (
        int.from_bytes(blake2b(text, digest_size=8).digest(), "little") >> 1
    )  # the highest bit is `tasks.task_messenger`'s


def delayed_tag(tag: Any, delay: Any) -> Any:
    """Return what names a channel with a tag and a delay. Raise UsageError if either is not valid."""
    if isinstance(delay, bool) or not hasattr(delay, "__index__") or not 0 <= delay <= LONGEST_DELAY:
        raise UsageError(f"delay={delay!r} is not a number of epochs: pass an integer from 0 to {LONGEST_DELAY}")
    return _delayed_tag(checked_tag(tag), delay.__index__()) if delay else tag


_delayed_tag = lru_cache(1024)(DelayedTag)  # a context finds the same object faster than an equal one


def checked_tag(tag: object, levels: int = DEEPEST_VALUE) -> Tag:
    """Return a tag as a plain str or int, or a plain tuple of tags. Raise UsageError if it is not valid."""
    if isinstance(tag, tuple):
        if not levels:
            raise UsageError(f"a tag has more than {DEEPEST_VALUE} levels of tuples: use a flat tuple")
        return tuple(map(checked_tag, tag, repeat(levels - 1)))
    if isinstance(tag, bool) or not isinstance(tag, str | int):
        raise UsageError(
            f"tag={reprlib.repr(tag)} is a {type(tag).__name__}: a channel's tag is a str or an int, or a tuple of "
            "these"
        )
    # Subclasses, such as numpy.str_ and enumerations, are equal to the plain value, so they must name the same channel.
    if isinstance(tag, str):
        if any("\ud800" <= letter <= "\udfff" for letter in tag):
            raise UsageError(f"tag={tag!r} contains half of a surrogate pair, which cannot be encoded")
        return str.__str__(tag)
    if tag.bit_length() > 63:
        raise UsageError(f"tag: an int of {tag.bit_length()} bits is too long, at most 63 are allowed")
    return int.__int__(tag)
