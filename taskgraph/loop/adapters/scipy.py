"""SciPy: options, and the factors of a sparse matrix, which never change and cannot be pickled."""

from __future__ import annotations

import re

from taskgraph.loop.state.adapter import Adapter, adapt, libraries, option_by_keywords
from taskgraph.loop.state.kinds import AS_IT_IS

adapt("builtins.SuperLU", Adapter(AS_IT_IS))

libraries.options["scipy.special.seterr"] = option_by_keywords("geterr")
libraries.setters["scipy"] = re.compile("set")
libraries.in_place.add("scipy")
