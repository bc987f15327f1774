"""Run a loop program under MPI from a test, and return its result."""

from __future__ import annotations

import os
import pickle
import sys
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import cloudpickle

from taskgraph.errors import TaskgraphError
from taskgraph.testing import spmd

_DRIVER = """
    import pickle, sys
    from pathlib import Path
    import taskgraph as tg

    function, args, options = pickle.loads(Path(sys.argv[1]).read_bytes())
    result = tg.run(function, args, **options)
    if result is not None:
        Path(sys.argv[2]).write_bytes(pickle.dumps(result))
"""


def run_function(
    function: Callable[..., Any], args: tuple[Any, ...], ranks: int, timeout_s: float, options: Mapping[str, Any]
) -> Any:
    """Run a function with `taskgraph.run` in several processes. Return the result of task 0.

    Raises
    ------
    TaskgraphError
        The program has failed. The message contains what it has printed.
    """
    with tempfile.TemporaryDirectory(prefix="taskgraph-test-") as home:
        program, result = Path(home, "program"), Path(home, "result")
        program.write_bytes(cloudpickle.dumps((function, args, {"tasks": ranks, "progress": "off", **options})))
        path = {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}  # the module of the function has to be found
        done = spmd.run(_DRIVER, ranks=ranks, args=[program, result], env=path, ulfm=True, timeout_s=timeout_s)
        if done.status:
            raise TaskgraphError(f"{function.__name__} failed: {done}")
        return pickle.loads(result.read_bytes()) if result.exists() else None
