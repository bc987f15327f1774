"""A Sphinx extension that lets the pages be plain Markdown, as readable in the repository as on the site.

- The README is the home page, and its table under "Documentation" is the top level of the navigation.
- What only Sphinx understands stands in a comment that begins with ``<!-- site``. Other readers do not show it.
- The page of examples ends with the source of each program that it links to.
"""

from __future__ import annotations

import re
import shutil
from pathlib import Path

from sphinx.application import Sphinx

_FOR_THE_SITE = re.compile(r"^<!-- site\n(.*?)^-->$", re.MULTILINE | re.DOTALL)
_ROW = re.compile(r"^\|([^|]*)\|([^|]*\][^|]*)\|", re.MULTILINE)
_LINK = re.compile(r"\[([^]]+)\]\(([^)]+)\.md\)")
_EXAMPLE = re.compile(r"\]\((\.\./\.\./examples/\S+\.py)\)")


def navigation(readme: str) -> dict[str, list[tuple[str, str]]]:
    """Return the titles and pages of each part of the manual. A row without a part continues the one above it."""
    parts: dict[str, list[tuple[str, str]]] = {}
    part = ""
    for first, links in _ROW.findall(readme.partition("\n## Documentation\n")[2]):
        part = first.strip(" *") or part
        parts.setdefault(part, []).extend(_LINK.findall(links))
    return parts


def _toctree(part: str, pages: list[tuple[str, str]]) -> str:
    # Sphinx shows the title of an entry as plain text, so Markdown's backticks would appear in the sidebar.
    entries = "".join(f"{title.replace('`', '')} <{page}>\n" for title, page in pages)
    return f"\n```{{toctree}}\n:hidden:\n:caption: {part}\n\n{entries}```\n"


def _listing(path: str) -> str:
    include = f"```{{literalinclude}} {path}\n:language: python\n```"
    return f"\n<details><summary>{Path(path).name}</summary>\n\n{include}\n\n</details>\n"


def _prepare(app: Sphinx, page: str, source: list[str]) -> None:
    source[0] = _FOR_THE_SITE.sub(r"\1", source[0])
    if page == app.config.root_doc:
        source[0] += "".join(_toctree(part, pages) for part, pages in navigation(source[0]).items())
    if page == "docs/start/examples":
        source[0] += "\n## The programs\n" + "".join(map(_listing, _EXAMPLE.findall(source[0])))


def _add_index(app: Sphinx, error: Exception | None) -> None:
    if error is None and app.builder.name == "html":
        shutil.copyfile(Path(app.outdir, f"{app.config.root_doc}.html"), Path(app.outdir, "index.html"))


def setup(app: Sphinx) -> dict[str, bool]:
    """Register the extension."""
    app.connect("source-read", _prepare)
    app.connect("build-finished", _add_index)
    return {"parallel_read_safe": True}
