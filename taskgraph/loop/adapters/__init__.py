"""All that taskgraph knows of other libraries. Each file is named after one, and is loaded when that is imported."""

import pkgutil

from taskgraph.loop.state.adapter import offer

for _module in pkgutil.iter_modules(__path__):
    offer(_module.name, f"{__name__}.{_module.name}")
