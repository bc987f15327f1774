"""Write the ``taskgraph check`` command for the program that this rank runs."""

from __future__ import annotations

import os
import shlex
import sys

from taskgraph.config import Config, array_task, variable_of
from taskgraph.core.system.driver_source import shown_command
from taskgraph.core.system.invocation import inherited_environment
from taskgraph.texts import without_login


def check_line(config: Config) -> str:
    """Return the command that checks this program, and stores the result where its next resume looks for it."""
    environ, words = inherited_environment(), shown_command(sys.orig_argv)[1:]
    name = [f"{variable_of('name')}={config.name}"] if variable_of("name") in environ or array_task(environ) else []
    options = ["-n", str(config.num_tasks)]
    if "TORCHELASTIC_RUN_ID" in environ:
        options.append("--torch")
    if config.checkpoint is not None and variable_of("checkpoint") in environ:
        options += ["--checkpoint", without_login(environ[variable_of("checkpoint")])]
    if words and words[0].startswith("-") and words[0] != "-m":  # an option of Python, such as -u
        words = ["--", os.path.basename(sys.orig_argv[0]), *words]
    return shlex.join([*name, "taskgraph", "check", *options, *words])
