"""Run scripts in forks of a Python that has made their imports. A fork takes milliseconds, a new Python seconds.

Each script is still a process of its own, with real signals and exit handlers.
"""

import atexit
import gc
import importlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import traceback
import types
from pathlib import Path
from typing import NamedTuple

LIMIT_S = 60
OURS = (
    "taskgraph.core.rank.alone",
    "taskgraph.core.stored.stored_run",
    "taskgraph.graph.definition",
    "taskgraph.graph.job",
    "taskgraph.loops.run.api",
    "taskgraph.pools.api",
    "taskgraph.state.inputs.evidence",
)


class Ended(NamedTuple):
    status: int
    stdout: str
    stderr: str


class ForkServer:
    def __init__(self, modules=OURS, **environ):
        command, pipe = [sys.executable, "-P", __file__, "fsspec.implementations.local", *modules], subprocess.PIPE
        self._home = tempfile.TemporaryDirectory()  # journals go to where taskgraph was imported
        self._server = subprocess.Popen(
            command, cwd=self._home.name, env=os.environ | environ, stdin=pipe, stdout=pipe, text=True
        )

    def run(self, script, *args, alias=None, **environ):
        """Run a script in its directory. `alias` is another path to it, which the script gets to see."""
        environ = {name: str(value) for name, value in environ.items()}
        for stream in (1, 2):  # emptied here, as a shell would do: in the fork it would count as the script's doing
            Path(f"{script}.{stream}").write_bytes(b"")
        print(
            json.dumps([os.path.dirname(script), list(map(str, (alias or script, *args))), environ]),
            file=self._server.stdin,
            flush=True,
        )
        status = int(self._server.stdout.readline())
        return Ended(status, *(Path(f"{script}.{stream}").read_text() for stream in (1, 2)))

    def close(self):
        self._server.communicate(timeout=LIMIT_S)
        self._home.cleanup()


def _run_script(directory, argv, environ):
    signal.alarm(LIMIT_S)
    os.chdir(directory)
    sys.path.insert(0, directory)
    os.environ.update(environ)
    for stream in (1, 2):
        os.dup2(os.open(f"{argv[0]}.{stream}", os.O_WRONLY | os.O_CREAT | os.O_APPEND), stream)
    sys.argv, sys.orig_argv = argv, ["python", *argv]
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    main.__file__, status = argv[0], 0
    try:
        exec(compile(Path(argv[0]).read_text(), argv[0], "exec"), vars(main))
    except SystemExit as error:
        status = error.code or 0
    except BaseException as error:
        sys.last_value, status = error, 1
        traceback.print_exc()
    threading._shutdown()  # `taskgraph.steps` ends its job there
    atexit._run_exitfuncs()
    sys.stdout.flush()
    os._exit(status)


if __name__ == "__main__":
    for name in sys.argv[1:]:
        importlib.import_module(name)
    if "taskgraph" in sys.modules:
        importlib.import_module("taskgraph.state.registry.adapter").load_adapters()
    gc.freeze()
    for request in sys.stdin:
        if not (pid := os.fork()):
            _run_script(*json.loads(request))
        print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)
