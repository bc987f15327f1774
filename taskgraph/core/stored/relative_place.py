"""Let a relative ``--checkpoint`` mean the directory of the command, although the program changes its own."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace

from taskgraph.config import Config, from_environment
from taskgraph.core.checkpoints.place import anchored
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.stored.same_name import numbered
from taskgraph.core.system.invocation import command_directory, inherited_environment
from taskgraph.errors import TaskgraphError


def with_place_of_command(config: Config) -> Config:
    """Return the options of a job whose ``checkpoint`` comes from the environment, with the place that the user means.

    A path that the program itself gives is relative to its working directory, as any path in Python is. Earlier
    releases took both like that. So a job that has checkpoints only in its working directory stays there.
    """
    text, directory = config.checkpoint, command_directory()
    if text is None or text != from_environment("checkpoint", inherited_environment()):
        return config
    with suppress(FileNotFoundError):
        if os.getcwd() == directory:
            return config
    place = anchored(text, directory)
    if place == text:
        return config
    name = numbered(config).name
    # No rank writes to the store before all have come here, so all find the same.
    if not _has_checkpoints(place, name) and _has_checkpoints(text, name):
        return config
    return replace(config, checkpoint=place)


def with_absolute_place(config: Config) -> Config:
    """Return options that name the same checkpoints after a change of the working directory."""
    if config.checkpoint is None:
        return config
    return replace(config, checkpoint=anchored(config.checkpoint, os.getcwd()))


def _has_checkpoints(place: str, name: str) -> bool:
    try:
        return bool(CheckpointStore(place, name).names())
    except (TaskgraphError, OSError):  # the job says what is wrong with the place that it takes
        return False
