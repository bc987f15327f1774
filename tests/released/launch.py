"""Run a sample in the fork server, with the command line that has written it. Another one would be another job."""

import sys
import types
from pathlib import Path


def launch(path):
    sys.argv, sys.orig_argv, sys.dont_write_bytecode = [path], ["python", "-B", path], True
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    main.__file__ = path
    exec(compile(Path(path).read_text(), path, "exec"), vars(main))


launch(sys.argv[1])
