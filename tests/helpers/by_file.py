"""A plugin that runs each file of tests in a fork of pytest, several at a time: ``--jobs 3``.

A job looks at every module and mapping of its process. A worker of xdist imports all files of tests, with PyTorch and
every other library, and a job there takes three times as long as in a process that has imported only its own file.
Besides, no file can depend on what another has left in the process.

The main process only finds the files. A fork collects and runs one, and writes its reports for the main process.
The plugin takes files and directories, and not the names of single tests.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import json
import os
import tempfile
import traceback
from itertools import zip_longest
from typing import IO, NamedTuple, NoReturn

import pytest

pytest_plugins = ["tests.helpers.durations"]
os.environ.setdefault("OMP_NUM_THREADS", "1")  # before NumPy starts its threads, which a fork would not have

DONE = 100
"""The status of a fork that has run all its tests. With 0, a test that ends the process would hide the rest."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--jobs", type=int, default=1, help="how many files run at a time; 0: all in this process")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("jobs") and not config.getoption("collectonly"):
        config.pluginmanager.register(Files(config))


class Fork(NamedTuple):
    file: pytest.Module
    reports: IO[str]


class Files:
    """The part of the main process."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._files: list[pytest.Module] = []
        self._running: dict[int, Fork] = {}

    @pytest.hookimpl(tryfirst=True)
    def pytest_make_collect_report(self, collector: pytest.Collector) -> pytest.CollectReport | None:
        if not isinstance(collector, pytest.Module):
            return None
        self._files.append(collector)
        return pytest.CollectReport(collector.nodeid, "passed", None, [])

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        # Only now: these import NumPy.
        from tests.helpers.forked import OURS
        from tests.helpers.selection import imports_torch

        self._config._tmp_path_factory.getbasetemp()  # one for all forks, which this process removes
        files = self._config.pluginmanager.getplugin("durations").longest_first(self._files)
        for libraries, is_chosen in (OURS, False), (["torch._dynamo"], True):
            if chosen := [file for file in files if imports_torch(file.path) is is_chosen]:
                for name in libraries:
                    importlib.import_module(name)
                gc.freeze()
            for file in chosen:
                self._wait(until=self._config.getoption("jobs") - 1)
                if not session.shouldfail:
                    self._start(file)
        self._wait(until=0)
        gc.unfreeze()  # or Triton would report its objects as leaked at the exit
        if session.shouldfail:
            raise session.Failed(session.shouldfail)
        return True

    def _start(self, file: pytest.Module) -> None:
        fork = Fork(file, tempfile.TemporaryFile("w+", buffering=1))  # noqa: SIM115 - `_report` closes it
        self._config.get_terminal_writer().flush()
        if not (pid := os.fork()):
            self._config.pluginmanager.unregister(self)
            OneFile(fork).run()
        self._running[pid] = fork

    def _wait(self, until: int) -> None:
        """Wait until only so many forks run. Each of their tests has a time limit."""
        while len(self._running) > until:
            pid, status = os.wait()
            if pid in self._running:
                self._report(self._running.pop(pid), os.waitstatus_to_exitcode(status))

    def _report(self, fork: Fork, status: int) -> None:
        hook, file = self._config.hook, fork.file
        with fork.reports:
            fork.reports.seek(0)
            found = [json.loads(line) for line in fork.reports if line.endswith("\n")]
        reports = [hook.pytest_report_from_serializable(config=self._config, data=data) for data in found]
        if status != DONE:
            last = reports[-1].nodeid if reports else "its import"
            text = f"the process of {file.nodeid} has ended with status {status} before it was done, at {last}"
            reports.append(pytest.TestReport(file.nodeid, (file.nodeid, None, ""), {}, "failed", text, "call"))
        for report in reports:
            if isinstance(report, pytest.CollectReport):
                hook.pytest_collectreport(report=report)
            else:
                file.session.testscollected += report.when == "setup"
                hook.pytest_runtest_logreport(report=report)


class OneFile:
    """The part of a fork."""

    def __init__(self, fork: Fork) -> None:
        self._file, self._reports, self._config = fork.file, fork.reports, fork.file.config

    def run(self) -> NoReturn:
        status = 1
        try:
            atexit._clear()  # those belong to the main process
            self._take_over_the_output()
            self._run_tests()
            atexit._run_exitfuncs()
            status = DONE
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(status)

    def _take_over_the_output(self) -> None:
        plugins = self._config.pluginmanager
        terminal = plugins.getplugin("terminalreporter")
        terminal._tw._file = open(os.devnull, "w")  # noqa: SIM115 - pytest's assertions need the plugin itself
        plugins.register(self)
        capture = plugins.getplugin("capturemanager")  # all forks would capture into the same files
        capture.stop_global_capturing()
        capture.start_global_capturing()
        capture.suspend_global_capture()

    def _run_tests(self) -> None:
        session, hook = self._file.session, self._config.hook
        session.items = list(session.genitems(self._file))
        hook.pytest_collection_modifyitems(session=session, config=self._config, items=session.items)
        if session.items:
            hook.pytest_collection_finish(session=session)
        for item, following in zip_longest(session.items, session.items[1:]):
            hook.pytest_runtest_protocol(item=item, nextitem=following)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._write(report)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._write(report)

    def _write(self, report: pytest.CollectReport | pytest.TestReport) -> None:
        data = self._config.hook.pytest_report_to_serializable(config=self._config, report=report)
        self._reports.write(json.dumps(data, default=str) + "\n")
