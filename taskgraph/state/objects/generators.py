"""Save and restore suspended generators, which pickle refuses.

A program may draw its batches from a generator. So this module reads the generator's frame, which consists of the
position of its current ``yield`` and its local variables, and writes that frame into another generator of the same
function. This relies on the internals of CPython, so a self-test (`FRAMES`) runs before the first use.
"""

from __future__ import annotations

import types
import weakref
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any, TypeAlias

from taskgraph.core.system.surroundings import versions
from taskgraph.core.tasks.stored_code import SAVED_WITH, ForeignCode, is_from_other_python
from taskgraph.core.tasks.syntax import PYTHON
from taskgraph.state.cpython.internal import Internal
from taskgraph.state.registry.adapter import libraries
from taskgraph.state.registry.kind import Kind, Parts

with suppress(ImportError):  # the build omits this extension if it does not compile on a new Python
    from taskgraph._native.state import generator_frames

Frame = tuple[tuple[int, int, int], list[int], list[Any], BaseException | None]
"""The saved frame of a generator.

It consists of the position in the code, the indices of the frame's entries that are unset, the values of all entries
(variables and stack), and the exception that is being handled.
"""

Suspended: TypeAlias = "types.GeneratorType[Any, Any, Any]"


TRANSLATED = weakref.WeakSet[object]()
"""The generators that were restored from the frames of other bytecode. Their positions are not the saved ones."""


def _sums(terms: tuple[int, ...]) -> Any:
    total = 0
    for term in terms:
        total += term
        yield total


def _can_copy_frames() -> bool:
    """Return whether copying a sample generator gives the right result on this version of Python."""
    from taskgraph._native.state.generator_frames import frame_of, function_in, set_frame

    original, copy = _sums((1000, 2000, 3000)), _sums(())
    next(original)
    set_frame(copy, frame_of(original))
    return function_in(original) is _sums and list(copy) == [3000, 6000]


FRAMES = Internal("copy a generator", "use a list, or an index", _can_copy_frames)


def frame_of(generator: Suspended) -> Frame | None:
    """Return the frame of a generator, or None if the generator has finished."""
    FRAMES.require()
    return generator_frames.frame_of(generator)


def why_not(generator: Suspended) -> str | None:
    """Return why a generator cannot be copied now, or None if it can."""
    if FRAMES.failure:
        return FRAMES.failure
    try:
        frame_of(generator)
    except ValueError as error:
        return str(error)
    return None


def parts_of(generator: Suspended) -> Iterable[tuple[str, object]]:
    """Yield the position and the variables of a generator, each with the label to append to the generator's path."""
    frame = frame_of(generator)
    if frame is None:
        return
    (position, *_), missing, values, _ = frame
    yield " position", position
    code = generator.gi_code
    cells = [name for name in code.co_cellvars if name not in code.co_varnames]
    names = dict(enumerate([*code.co_varnames, *cells, *code.co_freevars]))
    for at, value in enumerate(values):
        if at not in missing:
            yield f" variable {names.get(at, at)}", value


def content_of(generator: Suspended) -> tuple[int, Frame | None]:
    """Return a checksum of a generator's bytecode, and the generator's frame."""
    return zlib.crc32(generator.gi_code.co_code), frame_of(generator)


def continue_at(generator: Suspended, content: tuple[int, Frame | None]) -> None:
    """Make `generator` continue from `content`, which was saved from a generator of the same function."""
    checksum, frame = content
    if frame is not None and checksum != zlib.crc32(generator.gi_code.co_code):
        frame = _translated(generator, frame)
    FRAMES.require()
    generator_frames.set_frame(generator, frame)


def _translated(generator: Suspended, saved: Frame) -> Frame:
    """Return a frame of other bytecode as one of this generator. Raise unless an adapter has an example of it."""
    variables = [one for one in saved[2] if one is not None]
    for examples in libraries.examples if variables and saved[3] is None and min(saved[1], default=0) >= 0 else ():
        for example in examples(variables[0]):
            frame = frame_of(example) if getattr(example, "gi_code", None) is generator.gi_code else None
            if frame is not None and min(frame[1], default=0) >= 0 and _types(frame[2]) == _types(variables):
                given = iter(variables)
                TRANSLATED.add(generator)
                return frame[0], frame[1], [one if one is None else next(given) for one in frame[2]], None
    raise _why_other_code(generator)


def _types(values: list[Any]) -> list[type]:
    """Return the types of a frame's values after the first. All iterators have one."""
    return [Iterator if isinstance(one, Iterator) else type(one) for one in values if one is not None][1:]


def _why_other_code(generator: Suspended) -> Exception:
    """Return the error for a frame that belongs to other bytecode."""
    what = f"the suspended generator {generator.__qualname__}"
    if is_from_other_python():
        return ForeignCode.of(what, SAVED_WITH["Python"])
    module = "" if generator.gi_frame is None else str(generator.gi_frame.f_globals.get("__name__"))
    if (name := module.partition(".")[0]) in SAVED_WITH and versions().get(name, SAVED_WITH[name]) != SAVED_WITH[name]:
        return ForeignCode.of(what, SAVED_WITH[name], versions()[name], name)
    if "Python" in SAVED_WITH:
        return ValueError(f"the code of {generator.__qualname__} has changed since the state was saved")
    return ForeignCode(
        f"{what} was saved with another Python than {PYTHON}, which was not recorded, or with other source. The saved "
        "work is kept: resume it with the Python and the source that have saved it"
    )


def reduce_generator(generator: Suspended) -> tuple[Any, ...]:
    """Return a ``__reduce__`` result for a generator."""
    content = content_of(generator)
    if content[1] is None:
        return _ended, ()
    return _begin, (generator_frames.function_in(generator),), content, None, None, continue_at


def _begin(function: types.FunctionType) -> Any:
    """Return a new generator of `function`. Its arguments are placeholders, which `continue_at` overwrites."""
    code = function.__code__
    named = code.co_varnames[code.co_argcount : code.co_argcount + code.co_kwonlyargcount]
    # Since Python 3.15, a generator expression calls `iter` on its argument as it is created.
    return function(*[iter(())] * code.co_argcount, **dict.fromkeys(named))


def _ended() -> Iterator[object]:
    nothing: tuple[object, ...] = ()
    generator = (one for one in nothing)
    generator.close()
    return generator


class _Suspended(Kind):
    """A generator."""

    levels = 3

    def parts(self, value: Any) -> Parts:
        return parts_of(value)

    def content(self, value: Any) -> Any:
        return content_of(value)

    def fill(self, value: Any, content: Any) -> None:
        continue_at(value, content)


SUSPENDED = _Suspended()
