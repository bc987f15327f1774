"""SciPy: each task has its own options."""

from __future__ import annotations

import re

from taskgraph.loops.run.hints import hints, option_by_keywords

hints.options["scipy.special.seterr"] = option_by_keywords("geterr")
hints.setters["scipy"] = re.compile("set")
