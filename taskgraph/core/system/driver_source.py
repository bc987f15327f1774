"""Read from the source of a driver which kind of job it starts, and with which options, without running it."""

from __future__ import annotations

import ast
import os
import re
import sys
import warnings
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from importlib.machinery import PathFinder

from taskgraph.config import Config, from_environment, variable_of
from taskgraph.errors import UsageError
from taskgraph.texts import shown_words

MOST_FILES = 50
_OF_STEPS, _OF_OTHERS = {"steps", "protect"}, {"run", "Job", "pool", "*"}
_TAKE_OPTIONS = ("steps", "protect", "resuming", "run", "Job", "pool")


def shows_steps(program: Sequence[str]) -> bool:
    """Return whether a command is a Python program that uses `taskgraph.steps`, and neither `run` nor `Job`.

    The modules beside the driver that it imports count too.
    """
    used = _used_by(program)
    return bool(used & _OF_STEPS) and not used & _OF_OTHERS


def shows_tasks(program: Sequence[str]) -> bool:
    """Return whether a command is a Python program that uses `taskgraph.Job` or `run`, and not `steps`."""
    used = _used_by(program)
    return bool(used & {"run", "Job", "pool"}) and not used & _OF_STEPS


def shows_job(program: Sequence[str]) -> bool:
    """Return whether a command is a Python program that starts a job of any kind."""
    return bool(_used_by(program) & {*_OF_STEPS, *_OF_OTHERS, "Trainer"})


def shows_option(program: Sequence[str], option: str) -> bool:
    """Return whether the source of a command gives an option to any call, or names its variable."""
    nodes = (node for nodes in source_of(program).values() for node in nodes)
    words = (node.arg if isinstance(node, ast.keyword) else getattr(node, "value", None) for node in nodes)
    return any(word in (option, variable_of(option)) for word in words)


def may_set_flag(program: Sequence[str], option: str, environ: Mapping[str, str]) -> bool:
    """Return whether a job of a command may have a flag on. The program's own value wins over the environment's."""
    nodes = (node for nodes in source_of(program).values() for node in nodes)
    values = [node.value for node in nodes if isinstance(node, ast.keyword) and node.arg == option]
    if values and all(isinstance(value, ast.Constant) and value.value in (False, 0) for value in values):
        return False
    return bool(from_environment(option, environ)) or shows_option(program, option)


def shows_default(program: Sequence[str], variable: str) -> bool:
    """Return whether the source of a command sets a variable unless it is set, as ``os.environ.setdefault`` does."""
    calls = (node for nodes in source_of(program).values() for node in nodes if isinstance(node, ast.Call))
    defaults = (call for call in calls if getattr(call.func, "attr", "") == "setdefault" and call.args)
    return any(getattr(call.args[0], "value", None) == variable for call in defaults)


def _used_by(program: Sequence[str]) -> set[str]:
    return {name for nodes in source_of(program).values() for name in _taken_from_taskgraph(nodes)}


def source_of(program: Sequence[str]) -> dict[str, list[ast.AST]]:
    """Return the nodes of the driver of a command, and then of the modules beside it that it imports, by file."""
    driver = driver_of(program)
    files, source = [driver] if driver else [], {}
    for path in files:
        with (
            suppress(OSError, SyntaxError, ValueError),
            warnings.catch_warnings(action="ignore"),
            open(path, "rb") as file,
        ):
            nodes = source[path] = list(ast.walk(ast.parse(file.read())))
            found = (_file_of(name, [os.path.dirname(files[0]) or "."]) for name in imported_modules(nodes))
            files += [one for one in dict.fromkeys(found) if one and one not in files][: MOST_FILES - len(files)]
    return source


def shown_config(program: Sequence[str], environ: Mapping[str, str]) -> Config | None:
    """Return the options by which the job of a command finds its checkpoints. None: only running it can tell.

    The other options may differ from those of the job.
    """
    source = source_of(program)
    options = literal_options(source.values(), ("name", "checkpoint", "resume", "array"))
    if options is None:
        return None
    script = program[2] if program[1] == "-m" else os.path.basename(next(iter(source))).removesuffix(".py")
    name = options.pop("name", None) or from_environment("name", environ) or default_name(script)
    try:
        return Config.from_env(environ, name=name, num_tasks=1, **options)
    except UsageError:  # the program's other options may mend that, and else the job says so
        return None


def literal_options(source: Collection[Sequence[ast.AST]], options: Collection[str]) -> dict[str, str] | None:
    """Return the texts that a program gives to its jobs for some options.

    None: only running it can tell, because it computes one of them, gives several values, or shows no job.
    """
    variables = [variable_of(option) for option in options]
    if any(isinstance(node, ast.Constant) and node.value in variables for nodes in source for node in nodes):
        return None  # it may set them itself
    calls = [call for nodes in source for call in _calls_of_jobs(nodes)]
    found: dict[str, str] = {}
    for function, call in calls:
        given = [(keyword.arg, keyword.value) for keyword in call.keywords]
        if function == "Job" and call.args:
            given.append(("name", call.args[0]))
        for option, value in given:
            if option is None:  # **options
                return None
            if option in options:
                if not isinstance(value, ast.Constant) or not isinstance(value.value, str):
                    return None
                if found.setdefault(option, value.value) != value.value:
                    return None
    return found if calls else None


def _calls_of_jobs(nodes: Sequence[ast.AST]) -> Iterator[tuple[str, ast.Call]]:
    """Yield the calls that take the options of a job, each with the name of its function."""
    functions: dict[str, str] = {}
    for node in nodes:
        if isinstance(node, ast.Import):
            packages = [alias.asname or alias.name for alias in node.names if alias.name == "taskgraph"]
            functions |= {f"{package}.{name}": name for package in packages for name in _TAKE_OPTIONS}
        elif isinstance(node, ast.ImportFrom) and node.module == "taskgraph":
            functions |= {alias.asname or alias.name: alias.name for alias in node.names if alias.name in _TAKE_OPTIONS}
    for node in nodes:
        if functions and isinstance(node, ast.Call) and ast.unparse(node.func) in functions:
            yield functions[ast.unparse(node.func)], node


def driver_of(program: Sequence[str]) -> str | None:
    """Return the file that a command of Python runs. None: it is another command."""
    if len(program) < 2 or not os.path.basename(program[0]).startswith("python"):
        return None
    if program[1] == "-m" and len(program) > 2:
        return _file_of(f"{program[2]}.__main__", None) or _file_of(program[2], None)
    return next((word for word in program[1:] if not word.startswith("-")), None)


def arguments_of(program: Sequence[str]) -> list[str]:
    """Return the words of a command of Python that follow its file or module."""
    driver = next((at for at, word in enumerate(program) if at and not word.startswith("-")), len(program))
    return list(program[driver + 1 :])


def shown_command(program: Sequence[str]) -> list[str]:
    """Return the words of a command of Python for a message, which shows no text among its arguments."""
    arguments = arguments_of(program)
    return [*program[: len(program) - len(arguments)], *shown_words(arguments)]


def default_name(script: str) -> str:
    """Return the name of a job with `taskgraph.steps`, given that of its module, or of its file without ``.py``."""
    return re.sub(r"[^A-Za-z0-9_.-]+", "_", script.removesuffix(".__main__")).strip("_.-")[:64] or "program"


def _file_of(module: str, places: Sequence[str] | None) -> str | None:
    """Return the source of a module, without importing its packages. None for `places`: where ``python -m`` looks."""
    spec, places = None, places or [os.getcwd(), *sys.path]
    for part in module.split("."):
        if not places or (spec := PathFinder.find_spec(part, list(places))) is None:
            return None
        places = list(vars(spec).get("submodule_search_locations") or ())
    return spec.origin if spec and spec.origin and spec.origin.endswith(".py") else None


def imported_modules(nodes: Sequence[ast.AST]) -> Iterator[str]:
    """Yield the names in the import statements of some source that may be modules, apart from those of taskgraph."""
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (one.name for one in node.names if not one.name.startswith("taskgraph"))
        elif isinstance(node, ast.ImportFrom) and node.module and not node.module.startswith("taskgraph"):
            yield from (node.module, *(f"{node.module}.{one.name}" for one in node.names))


def _taken_from_taskgraph(nodes: Sequence[ast.AST]) -> Iterator[str]:
    imports = (one for node in nodes if isinstance(node, ast.Import) for one in node.names)
    names = {one.asname or one.name for one in imports if one.name == "taskgraph"}
    for node in nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in names:
            yield node.attr
        elif isinstance(node, ast.ImportFrom) and node.module == "taskgraph":
            yield from (one.name for one in node.names)
