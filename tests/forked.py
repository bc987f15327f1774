"""Run scripts in forks of a Python that has imported taskgraph. A fork takes milliseconds, and a new Python a second.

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
import traceback
import types
from pathlib import Path
from typing import NamedTuple

LIMIT_S = 60


class Ended(NamedTuple):
    status: int
    stdout: str
    stderr: str


class ForkServer:
    def __init__(self):
        pipe = subprocess.PIPE
        self._server = subprocess.Popen([sys.executable, "-P", __file__], stdin=pipe, stdout=pipe, text=True)

    def run(self, script, *args, **environ):
        """Run a script in its directory."""
        environ = {name: str(value) for name, value in environ.items()}
        print(json.dumps([list(map(str, (script, *args))), environ]), file=self._server.stdin, flush=True)
        status = int(self._server.stdout.readline())
        return Ended(status, *(Path(f"{script}.{stream}").read_text() for stream in (1, 2)))

    def close(self):
        self._server.communicate(timeout=LIMIT_S)


def _run_script(argv, environ):
    signal.alarm(LIMIT_S)
    os.chdir(os.path.dirname(argv[0]))
    os.environ.update(environ)
    for stream in (1, 2):
        os.dup2(os.open(f"{argv[0]}.{stream}", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), stream)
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
    atexit._run_exitfuncs()
    sys.stdout.flush()
    os._exit(status)


if __name__ == "__main__":
    for name in ("rank.alone", "rank.stored_run", "run_loop.api", "pools.api"):
        importlib.import_module(f"taskgraph.{name}")
    importlib.import_module("fsspec.implementations.local")
    importlib.import_module("taskgraph.state.adapter").load_adapters()
    gc.freeze()
    for request in sys.stdin:
        if not (pid := os.fork()):
            _run_script(*json.loads(request))
        print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)
