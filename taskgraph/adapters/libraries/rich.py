"""Rich: a progress bar may stand between a loop and its steps. The restarted function makes a new one.

Tested with 15.0.
"""

from __future__ import annotations

from taskgraph.adapters import declare, declare_package

declare(lambda cls: str(cls.__module__).startswith("rich.progress"), constant=True)

declare_package("rich.progress", shows_progress=True)
