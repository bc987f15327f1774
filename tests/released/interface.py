"""List what programs can use of taskgraph: names, arguments, options and flags. As a script, print that."""

from __future__ import annotations

import dataclasses
import enum
import inspect
import tempfile
from collections.abc import Iterator

import click

import taskgraph as tg
from taskgraph.cli.main import main
from taskgraph.config import Config

_POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
_STARS = {inspect.Parameter.VAR_POSITIONAL: "*", inspect.Parameter.VAR_KEYWORD: "**"}
_OF_THE_FRAMEWORK = {
    "Context": {"begin", "discard_composition", "finish", "messenger"},
    "Framework": {"close_init", "forget_given", "parts"},
    "Job": {"program"},
}
_MADE_BY_THE_FRAMEWORK = {"Context", "Framework", "InboundChannel", "OutboundChannel"}


def _arguments(name: str, function: object) -> Iterator[str]:
    """Yield a line for each way to give an argument: by position, by keyword, or not at all."""
    try:
        parameters = [one for one in inspect.signature(function).parameters.values() if one.name != "self"]
    except (TypeError, ValueError):
        return
    for at, one in enumerate(parameters):
        if one.kind in _STARS:
            yield f"{name}({_STARS[one.kind]})"
            continue
        if one.kind in _POSITIONAL:
            yield f"{name}({one.name} at {at})"
        if one.kind is not one.POSITIONAL_ONLY:
            yield f"{name}({one.name}=)"
        if one.default is not one.empty:
            yield f"{name}({one.name} optional)"


def _members(name: str, value: object, beyond: object = None) -> Iterator[str]:
    """Yield the public attributes of a class or an object, that `beyond` lacks, and the arguments of its methods."""
    for attribute in set(dir(value)) - set(dir(beyond)):
        if not attribute.startswith("_") and attribute not in _OF_THE_FRAMEWORK.get(name, ()):
            yield f"{name}.{attribute}"
            needs_library = attribute == "device"
            if not needs_library and callable(member := getattr(value, attribute, None)):
                yield from _arguments(f"{name}.{attribute}", member)


def _exported(prefix: str, module: object) -> Iterator[str]:
    for word in module.__all__:
        name, value = prefix + word, getattr(module, word)
        yield name
        if inspect.ismodule(value):
            yield from _exported(f"{name}.", value)
        elif inspect.isfunction(value):
            yield from _arguments(name, value)
        elif inspect.isclass(value) and issubclass(value, Exception):
            yield from (f"{name} is a {base.__name__}" for base in value.__mro__[1:-3])
        elif inspect.isclass(value) and value.__module__.startswith("taskgraph"):
            is_enum = issubclass(value, enum.Enum)  # its signature is that of the Python
            yield from _members(name, value)
            yield from _arguments(name, value) if name not in _MADE_BY_THE_FRAMEWORK and not is_enum else ()


def _of_a_loop(comm, directory: str) -> list[str]:
    """Return what a loop program can use: `comm`, and the objects that it returns."""
    request, message = comm.isend(0, 0), comm.mprobe()
    log = comm.open(f"{directory}/log")
    lines = [*_members("comm", comm), *_members("request", request), *_members("message", message)]
    lines += _members("file", log)
    lines += _members("grid", comm.grid((1,)), beyond=comm)
    lines += _members("persistent", comm.Send_init(bytearray(1), 0), beyond=request)
    message.recv()
    request.wait()
    return lines


class _Looks(tg.Task):
    """Notes what a graph program can use of the objects that it is given."""

    def __init__(self, lines: list[str]) -> None:
        self.note = lines.extend

    def init(self, framework):
        self.note(_members("Framework", framework))

    def set_epoch(self, ctx, epoch):
        self.note(_members("Context", ctx))


def _of_a_graph(directory: str) -> list[str]:
    lines: list[str] = tg.scratch([])
    job = tg.Job("interface", 1, epochs=1, checkpoint=directory, progress="off")
    job.set_task_builder(lambda task: _Looks(lines))
    job.start()
    return [*lines, *_members("Job", job), *_members("checkpoint", tg.load_checkpoint(directory))]


def _flags(name: str, command: click.Command) -> Iterator[str]:
    yield name
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            yield from (f"{name} {flag}" for flag in (*parameter.opts, *parameter.secondary_opts))
    for word, below in getattr(command, "commands", {}).items():
        yield from _flags(f"{name} {word}", below)


def interface() -> list[str]:
    """Return a line for each thing that a program may rely on."""
    lines = [*_exported("", tg), *_flags("taskgraph", main)]
    lines += [
        f"option {field.name} = {field.default!r}"
        for field in dataclasses.fields(Config)
        if field.name != "needs"
        if field.default is not dataclasses.MISSING
    ]
    with tempfile.TemporaryDirectory() as directory:
        lines += _of_a_graph(directory)
        lines += tg.run(_of_a_loop, args=(directory,), tasks=1, progress="off")
    return sorted(set(lines))


if __name__ == "__main__":
    print("\n".join(interface()))
