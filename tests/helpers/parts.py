"""A plugin that divides the tests: ``--part 3/16`` gives the marker ``in_part`` to the third of each sixteen.

Neighbors, such as the cases of a series, take similar times. Dealing them out in turn therefore balances the parts
without a list of durations. Each file is dealt by itself, so a new test moves none of the other files' tests.
"""

from __future__ import annotations

import argparse
import re
import zlib
from itertools import groupby

import pytest


def _part(text: str) -> tuple[int, int]:
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if found is None or not 1 <= int(found[1]) <= int(found[2]):
        raise argparse.ArgumentTypeError(f"{text!r} is not a part: write K/N with K from 1 to N, such as 3/16")
    return int(found[1]), int(found[2])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", type=_part, default=(1, 1), metavar="K/N", help="mark this part of the tests as in_part")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "in_part: it is in the part that --part names")


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    number, parts = config.getoption("part")
    for file, tests in groupby(
        sorted(items, key=lambda item: item.nodeid), lambda item: item.nodeid.partition("::")[0]
    ):
        for position, item in enumerate(tests, zlib.crc32(file.encode())):
            if position % parts == number - 1:
                item.add_marker(pytest.mark.in_part)
