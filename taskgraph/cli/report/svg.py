"""Turn a figure of matplotlib into an element of the page, with tooltips."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from xml.etree import ElementTree

import matplotlib.style
from markupsafe import Markup
from matplotlib.artist import Artist
from matplotlib.figure import Figure

from taskgraph.cli.report import colors
from taskgraph.core.record.words import printable

_WIDTH_INCHES = 10.0
_STYLE: dict[Any, Any] = {
    "svg.fonttype": "none",  # text stays text, which the browser can search
    "font.size": 9,
    "text.color": colors.INK,
    "axes.edgecolor": colors.FAINT,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.formatter.useoffset": False,
}


class Drawing:
    """A figure as wide as the page, and the tooltips of its parts."""

    def __init__(self, name: str, height_inches: float) -> None:
        self.figure = Figure(figsize=(_WIDTH_INCHES, height_inches), layout="constrained")
        self._name = name
        self._tooltips: dict[str, str] = {}

    def explain(self, artist: Artist, text: str) -> None:
        """Show a text while the pointer is over a part of the figure."""
        key = f"{self._name}-{len(self._tooltips)}"
        artist.set_gid(key)
        self._tooltips[key] = printable(text)

    def element(self) -> Markup:
        """Return the ``svg`` element."""
        file = io.StringIO()
        self.figure.savefig(file, format="svg", metadata=dict.fromkeys(("Creator", "Date", "Format", "Type")))
        root = ElementTree.fromstring(file.getvalue())
        for element in root.iter():  # HTML has no namespaces
            element.tag = _local(element.tag)
            element.attrib = {_local(name): value for name, value in element.attrib.items()}
        for group in list(root.iter("g")):
            if text := self._tooltips.get(group.attrib.pop("id", "")):  # all figures have the same ids
                group.insert(0, ElementTree.Element("title"))
                group[0].text = text
        root.attrib = {"viewBox": root.attrib["viewBox"], "role": "img", "aria-label": self._name}
        return Markup(ElementTree.tostring(root, encoding="unicode"))


@contextmanager
def drawing(name: str, height_inches: float) -> Iterator[Drawing]:
    """Begin a figure in the style of the page, whatever the user's settings of matplotlib are."""
    with matplotlib.style.context(["default", {**_STYLE, "svg.hashsalt": name}]):
        yield Drawing(name, height_inches)


def _local(name: str) -> str:
    return re.sub(r"^\{.*\}", "", name)
