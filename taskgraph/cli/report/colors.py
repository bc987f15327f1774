"""The colors that the plots and the page share. Most are those of Okabe and Ito, which the color-blind tell apart."""

from __future__ import annotations

INK = "#1f2933"
FAINT = "#9aa5b1"

SPENT = {"computing": "#0072b2", "waiting": "#f0c05a", "saving": "#009e73", "lost": "#d55e00"}
EVENT = {
    "failure": SPENT["lost"],
    "relaunch": "#cc79a7",
    "resume": "#7b61c4",
    "move": "#56b4e9",
    "boundary": "#52606d",
    "checkpoint": SPENT["saving"],
}
HOSTS = ("#a6cee3", "#fdbf6f", "#b2df8a", "#cab2d6", "#fb9a99", "#ffed6f", "#8dd3c7", "#d9b38c")
"""Light, because the numbers of tasks stand on them. Further hosts repeat them."""
TAGS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9")
