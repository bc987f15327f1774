"""A plugin that divides the selected tests: ``--part 3/16`` runs the third of each sixteen.

Neighbors, such as the cases of a series, take similar times. Dealing them out in turn therefore balances the parts
without a list of durations.
"""

from __future__ import annotations

import argparse
import re

import pytest


def _part(text: str) -> tuple[int, int]:
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if found is None or not 1 <= int(found[1]) <= int(found[2]):
        raise argparse.ArgumentTypeError(f"{text!r} is not a part: write K/N with K from 1 to N, such as 3/16")
    return int(found[1]), int(found[2])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", type=_part, default=(1, 1), metavar="K/N", help="run only this part of the tests")


@pytest.hookimpl(trylast=True)  # after -m and -k have selected
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    number, parts = config.getoption("part")
    kept = set(sorted(items, key=lambda item: item.nodeid)[number - 1 :: parts])
    config.hook.pytest_deselected(items=[item for item in items if item not in kept])
    items[:] = [item for item in items if item in kept]
