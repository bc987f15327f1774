"""Write the tables of ``docs/reference/options.md`` from the declarations in `taskgraph.config.Config`.

A comment in that class begins a table. A docstring ends a row, which has the options since the previous docstring.
Its links name a page without its folder.
"""

from __future__ import annotations

import inspect
import os
import re
from collections.abc import Iterator
from dataclasses import MISSING, fields
from pathlib import Path

from taskgraph.config import KINDS, VALUES, Config, ProgramKind
from taskgraph.option_values import FLAG

DOCS = Path(__file__).resolve().parent.parent
PAGE = DOCS / "reference" / "options.md"
MARK = "<!-- docs/site/option_tables.py writes the rest. -->\n"
DEFAULTS = {field.name: "" if field.default is MISSING else f"`{field.default!r}`" for field in fields(Config)}
UNLIMITED = 1e9
"""Upper bounds from here on only prevent overflows, and are not shown."""


def _values(option: str) -> str:
    values = VALUES[option]
    shown = [f"`{word!r}`" for word in values.words]
    if values.bounds:
        low, high = values.bounds
        shown.append(f"≥{low}" if high >= UNLIMITED else f"{low}\N{EN DASH}{high:,}")
    return "flag" if values.wanted == FLAG.wanted else ", ".join(shown)


def _only(option: str) -> str:
    if not VALUES[option].is_keyword:
        return "Environment only."
    if KINDS[option] == tuple(ProgramKind):
        return ""
    kinds = ("graphs" if kind is ProgramKind.GRAPH else f"`{kind.value}`" for kind in KINDS[option])
    return f"Only for {' and '.join(kinds)}."


def _with_folder(link: re.Match[str]) -> str:
    (target,) = DOCS.glob(f"*/{link[0]}")
    return os.path.relpath(target, PAGE.parent)


def _table(source: str) -> Iterator[str]:
    rows = [
        (re.findall(r"^    (\w+): ", declarations, re.MULTILINE), meaning)
        for declarations, meaning in re.findall(r'(.*?)"""(.*?)"""', source, re.DOTALL)
    ]
    limits = {_only(options[0]) for options, _ in rows}
    if common := limits.pop() if len(limits) == 1 else "":
        yield f"{common}\n"
    yield "| option | default | values | meaning |\n| --- | --- | --- | --- |"
    for options, meaning in rows:
        names, first = ", ".join(f"`{option}`" for option in options), options[0]
        row = f"| {names} | {DEFAULTS[first]} | {_values(first)} | {meaning} {'' if common else _only(first)} |"
        yield re.sub(r"(?<=\]\()[\w-]+\.md", _with_folder, " ".join(row.split()))


def page() -> str:
    """Return the page with current tables."""
    lines = [PAGE.read_text(encoding="utf-8").partition(MARK)[0] + MARK]
    for section in inspect.getsource(Config).partition("\n    needs: ")[0].split("\n\n    # ")[1:]:
        title, _, source = section.partition("\n")
        lines += [f"## {title}\n", *_table(source), ""]
    return "\n".join(lines)


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
