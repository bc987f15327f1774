"""Give each job of a program checkpoints of its own, also if several of its jobs have the same name.

A program that is started again starts its jobs again, from the first one. Each has to find its own state: the first job
must not resume from what the second one has written.
"""

from __future__ import annotations

from dataclasses import replace

from taskgraph.checkpoints.place import anchored
from taskgraph.config import Config
from taskgraph.system.invocation import command_directory

_LONGEST = 50
"""How much of a name is left if a number follows."""

_finished: dict[tuple[str | None, str], list[int | None]] = {}
"""The numbers of epochs of the jobs that this process has finished, by place of the checkpoints and name."""


def identity_of(config: Config) -> tuple[str | None, str]:
    """Return the place and the name of a job, which are the same before and after a change of directory."""
    return config.checkpoint and anchored(config.checkpoint, command_directory()), config.name


def numbered(config: Config) -> Config:
    """Return the options of a job that is about to start. Its name gets a number if an earlier job has used it.

    A job that did not finish, and is started again, keeps its name. So does one that gives a finished job more epochs.
    """
    if config.checkpoint is None:
        return config
    earlier = _finished.get(identity_of(config), ())
    number = 1 + sum(not _extends(config.epochs, epochs) for epochs in earlier)
    return config if number == 1 else replace(config, name=f"{config.name[:_LONGEST]}.job{number}")


def _extends(epochs: int | None, earlier: int | None) -> bool:
    return epochs is not None and earlier is not None and epochs > earlier


def has_finished(config: Config) -> None:
    """Note that a job has finished, given its options before `numbered`."""
    if config.checkpoint is not None:
        _finished.setdefault(identity_of(config), []).append(config.epochs)
