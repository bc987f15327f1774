"""A plugin that prints the slowest files of a run, and knows from `tests/durations.json` which will be slow.

`tests.helpers.by_file` begins with those. If a long file came last, the other cores would be idle until its end.
The table has the seconds of each file, for each expression of ``-m``. An outdated table costs only time.
"""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import pytest

TABLE = "tests/durations.json"
SHOWN = 10
LEAST_S = 5
"""Shorter files are not in the table. They come last, in any order."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--write-durations", action="store_true", help=f"write the seconds of each file to {TABLE}")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Durations(config.rootpath / TABLE, config.getoption("markexpr")), "durations")


class Durations:
    def __init__(self, path: Path, selection: str) -> None:
        self._path, self._selection = path, selection
        self._table = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
        self._seconds = Counter[str]()

    def longest_first(self, files: list[pytest.Module]) -> list[pytest.Module]:
        known = self._table.get(self._selection, {})
        return sorted(files, key=lambda file: -known.get(file.nodeid, 0))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[report.nodeid.partition("::")[0]] += report.duration

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
        terminalreporter.section(f"slowest of {len(self._seconds)} files, which took {self._seconds.total():.0f} s")
        for file, seconds in self._seconds.most_common(SHOWN):
            terminalreporter.line(f"{seconds:6.1f} s  {file}")
        if config.getoption("write_durations"):
            slow = {file: round(seconds) for file, seconds in sorted(self._seconds.items()) if seconds >= LEAST_S}
            self._table[self._selection] = slow
            self._path.write_text(json.dumps(self._table, indent=1) + "\n", encoding="utf-8")
