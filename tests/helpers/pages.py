"""The pages of the manual, and their blocks of code."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/*/*.md")])

_COMMENT = re.compile(r"<!--.*?-->", re.DOTALL)
_FENCED = re.compile(r"^[ >]*(`{3,}|~{3,}) *(.*?)\n(.*?)^[ >]*\1", re.MULTILINE | re.DOTALL)


class Block(NamedTuple):
    page: str
    language: str
    code: str

    @property
    def name(self) -> str:
        """The page and the first line, without its comment."""
        return f"{self.page}: {self.code.splitlines()[0].partition('#')[0].strip()}"


def blocks(page: Path) -> list[Block]:
    """Return the fenced blocks that a reader sees, also those within lists."""
    text = _COMMENT.sub("", page.read_text(encoding="utf-8"))
    return [Block(page.name, language, textwrap.dedent(code)) for _, language, code in _FENCED.findall(text)]
