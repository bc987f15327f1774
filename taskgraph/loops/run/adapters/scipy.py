"""SciPy: give each task its own options, such as the error handling of ``scipy.special``.

To find the variables that hold other options, `taskgraph.run` searches only the SciPy functions whose names start with
"set".
"""

from __future__ import annotations

import re

from taskgraph.loops.run.hints import hints, option_by_keywords

hints.options["scipy.special.seterr"] = option_by_keywords("geterr")
hints.setters["scipy"] = re.compile("set")
