"""Find driver data that differs between ranks, such as a random split of the rows that was drawn without a seed.

Every rank runs the driver, and a task reads the variables of whichever rank runs it. With such data, the result would
depend on the placement, and change after a failure. The rank of task 0 posts its digests on the board, and the other
ranks compare theirs with them.

A difference is certain only in sequences. A single number may be a duration or a port, and floats may be rounded
differently on another host, unless the driver has drawn random numbers without a seed. It is also certain if a
dictionary has its keys in another order and gives them other values, as a numbering of a set's elements does.
"""

from __future__ import annotations

import json
import os
import re
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from pathlib import PurePath
from types import ModuleType, SimpleNamespace
from typing import cast

import numpy as np

from taskgraph.core.definition import Board, UserCode
from taskgraph.core.protocol.paths import differing
from taskgraph.core.system.origin import is_of_program
from taskgraph.data_classes import NamedTuple
from taskgraph.graph.audit.task_digests import TaskDigests, numbers_of
from taskgraph.state.comparing.clocks import is_name_of_time, is_reading
from taskgraph.state.comparing.contents import INTERNAL, Cache, Part
from taskgraph.state.cpython.flow import code_within
from taskgraph.state.finding.digest import checksum
from taskgraph.state.objects import seeds
from taskgraph.state.objects.random_state import GENERATOR_TYPES
from taskgraph.state.source.globals import Globals, Way

_SUBJECT, _FEW, _HOST = "driver", 16, os.uname().nodename
_OWN_RANK = re.compile(r"Get_rank|get_rank|COMM_WORLD|[A-Z_]*(RANK|PROCID|LOCALID)")
"""A program that uses such a name or text may give each rank its own data on purpose."""
_TEXTS = str, PurePath
_ITEM = re.compile(r"\[[\d#(]")
"""Matches, within a path, an item of a sequence or of a dictionary whose keys are not names."""

_compared: dict[str, int] = {}
"""The id of each variable's value when an earlier job compared it. It is not compared again, because that job's tasks
may have changed it, for example as a cache."""


class _Digests(NamedTuple):
    """The digests of one variable.

    Attributes
    ----------
    whole, exact
        Of all its parts in their order, and of only those in which a difference is certain.
    keys, order
        Of the texts that are keys of its dictionaries: sorted, and as they come.
    by_key
        Of its parts with their paths, in any order.
    """

    whole: int
    exact: int
    keys: int
    order: int
    by_key: int


def _is_renumbered(one: _Digests, other: _Digests) -> bool:
    return one.keys == other.keys and one.order != other.order and one.by_key != other.by_key


def _is_certain(one: _Digests, other: _Digests) -> bool:
    return one.exact != other.exact or _is_renumbered(one, other)


def _is_same(one: _Digests, other: _Digests) -> bool:
    return one.whole == other.whole and not _is_certain(one, other)


class DriverData:
    """Compares the variables that the tasks' code uses. Create it before any task, since `init` may change them."""

    def __init__(self, code: UserCode, home: str, board: Board) -> None:
        reached = Globals(home, ~Way.TEXTS)
        reached.add(*code.roots.values(), *(cls for cls in code.task_classes if is_of_program(cls.__module__)))
        values = {path: one for path, one in reached.values().items() if path not in reached.of_libraries}
        new = {path: one for path, one in values.items() if _compared.get(path) != id(one) and _is_data(one)}
        _compared.update((path, id(value)) for path, value in values.items())
        self._board, self._digests = board, {} if not new or _asks_for_rank(reached) else _digests_of(new)
        self._is_asked = False

    @property
    def awaits_answer(self) -> bool:
        """Whether a comparison is still outstanding."""
        return bool(self._digests)

    def post(self) -> None:
        """Start posting the digests with which the other ranks compare theirs."""
        if self._digests:
            self._board.post({_SUBJECT: json.dumps(self._digests).encode()})
        self._digests = {}

    def ask(self) -> None:
        """Start fetching the posted digests. They are available once an epoch has been committed."""
        if self._digests and not self._is_asked:
            self._board.fetch([_SUBJECT])
            self._is_asked = True

    def findings(self) -> Iterator[tuple[object, str, bool]]:
        """Yield ``(key, finding, is_certain)`` for each variable that differs, once the digests have arrived."""
        if not self._digests or not self._is_asked or (answers := self._board.answers(_SUBJECT)) is None:
            return
        self._is_asked = False
        for answer in answers[:1]:
            digests, self._digests = self._digests, {}
            others = {path: _Digests(*one) for path, one in json.loads(answer).items()}
            for path in differing(digests, others, _is_same, only_common=True):
                finding = (
                    f"{path.removeprefix('global ')} differs between the ranks, and tasks read it: the result depends "
                    "on which rank runs a task. Each rank runs the driver, so give its random numbers a seed, and sort "
                    "what comes from a set or a directory. If the difference is harmless, pass the value to tg.scratch"
                )
                yield (_SUBJECT, path), finding, _is_certain(digests[path], others[path])


def _is_data(value: object) -> bool:
    cls = type(value)
    is_code = isinstance(value, type | ModuleType) or hasattr(cls, "__get__")
    return not (is_code or cls in GENERATOR_TYPES or value is os.environ)


def _asks_for_rank(reached: Globals) -> bool:
    """Return True if the driver or the tasks may find out which rank they are on."""
    frame, codes = sys._getframe(), [*reached.functions]
    while frame := frame.f_back:  # type: ignore[assignment]
        if is_of_program(frame.f_globals.get("__name__")):
            codes.append(frame.f_code)
    words = (word for code in codes for one in (code, *code_within(code)) for word in (*one.co_names, *one.co_consts))
    return any(isinstance(word, str) and _OWN_RANK.fullmatch(word) for word in words)


def _digests_of(values: Mapping[str, object]) -> dict[str, _Digests]:
    """Return the digests of each variable, leaving out the parts that naturally differ between processes."""
    digests = TaskDigests(SimpleNamespace(**values), marks_internals=True)
    has_drawn = seeds.may_have_drawn()
    return {name: _digest_of(name, parts, has_drawn=has_drawn) for name, parts in digests.with_values(Cache())}


def _digest_of(name: str, parts: Iterable[Part], *, has_drawn: bool) -> _Digests:
    """Return the digests of a variable.

    A lone string or path is left out, since it may be specific to one process. Several in a sequence count as data.
    """
    digests, exact, texts, read = list[int](), list[int](), list[str](), set[str]()
    keys, by_key = list[str](), 0
    for path, value, digest in parts:
        if _is_of_process(name + path, value) or path.rpartition("[")[0] in read:
            continue
        if isinstance(value, _TEXTS):
            texts += [str(value)] if _ITEM.search(path) else []
        elif items := _texts_in(value):
            texts += items
            read.add(path)
        else:
            digests.append(digest)
            exact += [digest] if _is_exact(value, has_drawn=has_drawn) else []
            if isinstance(value, dict):
                keys += (key for key in dict.keys(value) if type(key) is str)
                by_key += _digest_of_numbering(value)
            else:
                by_key += checksum((path, digest))
    texts = _without_own_directory(texts)
    whole, certain = checksum([digests, texts]), checksum([exact, texts])
    return _Digests(whole, certain, checksum(sorted(keys)), checksum(keys), by_key)


def _digest_of_numbering(table: dict[object, object]) -> int:
    """Return a digest of the numbers that a dictionary gives to texts. The items of a long one have no paths."""
    numbered = [(key, one) for key, one in dict.items(table) if type(key) is str and type(one) in (int, float)]
    return checksum(sorted(numbered)) if len(numbered) > _FEW else 0


def _is_exact(value: object, *, has_drawn: bool) -> bool:
    """Return whether neither a measurement nor rounding is likely to explain a difference in a value."""
    if (array := numbers_of(value)) is not None:
        return array.size > 1 and (has_drawn or array.dtype.kind not in "fc")
    if not isinstance(value, list | tuple) or len(value) < 2:
        return False
    return (has_drawn and len(value) > _FEW) or all(type(item) is int for item in value)


def _texts_in(value: object) -> list[str]:
    """Return the items of a sequence if all of them are strings or paths."""
    if type(value) is np.ndarray and value.dtype.kind in "OU" and value.ndim == 1:
        value = value.tolist()
    is_of_texts = isinstance(value, list | tuple) and all(isinstance(item, _TEXTS) for item in value)
    return list(map(str, cast("Iterable[object]", value))) if is_of_texts else []


def _without_own_directory(texts: list[str]) -> list[str]:
    """Strip the common directory and any temporary directory from paths, since each process may have its own."""
    temporary = re.compile(rf"^{re.escape(tempfile.gettempdir())}/tmp\w{{8}}")
    texts = [temporary.sub("", text) for text in texts]
    start = os.path.commonprefix(texts).rfind("/") + 1  # noqa: RUF071  # cut at a separator
    return [text[start:] for text in texts] if len(texts) > 1 else []


def _is_of_process(path: str, value: object) -> bool:
    """Return True for clock readings, host names, process ids, and the internals of libraries."""
    if path.endswith(INTERNAL) or (type(value) is float and is_name_of_time(path)):
        return True
    items = value if isinstance(value, list | tuple) and len(value) <= _FEW else [value]  # such items have no paths
    return any(is_reading(one) or (type(one) in (int, str) and one in (os.getpid(), _HOST)) for one in items)
