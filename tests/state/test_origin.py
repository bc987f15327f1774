"""What counts as the user's program."""

import sys
from pathlib import Path

import taskgraph
from taskgraph.core.system.origin import is_of_program


def test_no_module_of_ours_does_under_any_name():
    package = f"{Path(taskgraph.__file__).parent}/"
    modules = {name: getattr(module, "__dict__", {}).get("__file__") for name, module in sys.modules.copy().items()}
    ours = [name for name, file in modules.items() if str(file).startswith(package)]
    assert ours and not list(filter(is_of_program, ours))
