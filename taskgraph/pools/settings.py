"""Warn of a module's variable that was set in one process, and is read in another that imports the module afresh."""

from __future__ import annotations

import importlib
import logging
import sys

from taskgraph.pools.messages import ModuleSettings
from taskgraph.pools.sources import own_modules

log = logging.getLogger(__name__)


def compare_with_script(settings: ModuleSettings) -> None:
    """Warn of the script's settings that the process of ``main`` lacks."""
    for (module, name), value in settings.items():
        if repr(fresh := vars(importlib.import_module(module)).get(name)) != repr(value):
            log.warning(
                "%s.%s is %.60r in the script, but %.60r in main and its calls, which import the module afresh. If "
                "that matters, pass the value as an argument",
                *(module, name, value, fresh),
            )


class SettingsOfCalls:
    """The settings that the calls have, as far as ``main`` can tell. Create it before ``main`` begins.

    An initializer may set anything, so then only a change between two calls is sure to be missed.
    """

    def __init__(self, *, has_initializer: bool) -> None:
        modules = () if has_initializer else own_modules()
        self._values = {(module, name): one for module in modules for name, one in vars(sys.modules[module]).items()}
        self._named: set[tuple[str, str]] = set()

    def compare(self, settings: ModuleSettings) -> None:
        """Warn once of each setting that a call reads and that ``main`` has changed."""
        for place, value in settings.items():
            if place not in self._named and repr(self._values.setdefault(place, value)) != repr(value):
                self._named.add(place)
                log.warning(
                    "main set %s.%s to %.60r, but its calls import the module afresh and do not see that. Pass the "
                    "value as an argument",
                    *place,
                    value,
                )
