"""Find data of the driver that differs between ranks, such as a split of the rows that was drawn without a seed.

Every rank runs the driver, and a task reads the variables of whichever rank runs it. So the result would depend on the
placement, and change with a failure. The rank of task 0 posts its digests on the board, and the others compare theirs.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import PurePath
from types import ModuleType, SimpleNamespace

from taskgraph.core.definition import Board, UserCode
from taskgraph.core.protocol.paths import differing
from taskgraph.core.system.origin import is_of_program
from taskgraph.graph.audit.shared_generators import GENERATORS
from taskgraph.graph.audit.task_digests import TaskDigests
from taskgraph.state.clocks import is_name_of_time, is_reading
from taskgraph.state.content_cache import Cache
from taskgraph.state.contents import INTERNAL
from taskgraph.state.cpython.flow import code_within
from taskgraph.state.digest import checksum
from taskgraph.state.globals import Globals, Way

_SUBJECT, _FEW, _HOST = "driver", 16, os.uname().nodename
_OWN_RANK = re.compile(r"Get_rank|get_rank|COMM_WORLD|[A-Z_]*(RANK|PROCID|LOCALID)")
"""A program that uses such a name or text may give each rank its own data on purpose."""

_compared: dict[str, int] = {}
"""The id of each variable's value that an earlier job has compared. Its tasks may have changed it since, as a cache."""


class DriverData:
    """Compares the variables that the tasks' code reaches. Created before any task, since `init` may change them."""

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
        """Whether `findings` has more to do."""
        return bool(self._digests)

    def post(self) -> None:
        """Begin to write the digests that the other ranks compare theirs with."""
        if self._digests:
            self._board.post({_SUBJECT: json.dumps(self._digests).encode()})
        self._digests = {}

    def ask(self) -> None:
        """Begin to read those digests. They are there once an epoch has been committed."""
        if self._digests and not self._is_asked:
            self._board.fetch([_SUBJECT])
            self._is_asked = True

    def findings(self) -> Iterator[tuple[object, str]]:
        """Yield a warning for each variable that differs, after its key, if the answer has come."""
        if not self._digests or not self._is_asked or (answers := self._board.answers(_SUBJECT)) is None:
            return
        self._is_asked = False
        for answer in answers[:1]:
            digests, self._digests = self._digests, {}
            for path in differing(digests, json.loads(answer), only_common=True):
                warning = (
                    f"{path.removeprefix('global ')} differs between the ranks, and tasks read it: the result depends "
                    "on which rank runs a task. Each rank runs the driver, so give its random numbers a seed, and sort "
                    "what comes from a set or a directory"
                )
                yield (_SUBJECT, path), warning


def _is_data(value: object) -> bool:
    cls = type(value)
    return not (isinstance(value, type | ModuleType) or cls in GENERATORS or hasattr(cls, "__get__"))


def _asks_for_rank(reached: Globals) -> bool:
    """Return True if the driver or the tasks may find out which rank they are on."""
    frame, codes = sys._getframe(), [*reached.functions]
    while frame := frame.f_back:  # type: ignore[assignment]
        codes += [frame.f_code] * is_of_program(frame.f_globals.get("__name__"))
    words = (word for code in codes for one in (code, *code_within(code)) for word in (*one.co_names, *one.co_consts))
    return any(isinstance(word, str) and _OWN_RANK.fullmatch(word) for word in words)


def _digests_of(values: Mapping[str, object]) -> dict[str, int]:
    """Return a digest of each variable, without its parts that belong to one process by their nature."""
    digests = TaskDigests(SimpleNamespace(**values), (), (), marks_internals=True)
    return {
        name: checksum([digest for path, value, digest in parts if not _is_of_process(name + path, value)])
        for name, parts in digests.with_values(Cache())
    }


def _is_of_process(path: str, value: object) -> bool:
    """Return True for clocks, names of hosts and of temporary files, process ids, and the internals of libraries."""
    if isinstance(value, str | PurePath) or path.endswith(INTERNAL) or (type(value) is float and is_name_of_time(path)):
        return True
    items = value if isinstance(value, list | tuple) and len(value) <= _FEW else [value]  # these have no paths
    return any(is_reading(one) or (type(one) in (int, str) and one in (os.getpid(), _HOST)) for one in items)
