"""What a job stores about itself, so that a later run can tell whether it is the same job."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple


class ReadValue(NamedTuple):
    """A value of the driver that the code of the tasks can reach.

    Attributes
    ----------
    exact
        A number as text. Of anything else only a digest is stored, since it may be large or secret.
    stable
        The same without time stamps, job ids and temporary directories, which differ in each run.
    is_parameter
        Whether it tells jobs apart. Other values only keep a finished job from returning its results.
    """

    exact: str
    stable: str
    is_parameter: bool

    @property
    def number(self) -> float | None:
        """The value, if it is a number that does not differ in each run."""
        with suppress(ValueError):
            return float(self.stable)
        return None

    def differs_from(self, other: ReadValue) -> bool:
        """Return whether the two differ in more than what differs in each run."""
        return self.exact != other.exact and self.stable != other.stable


@dataclass(frozen=True, slots=True, kw_only=True)
class JobFacts:
    """How a run of a job began. Each of its manifests has this.

    Attributes
    ----------
    position
        Its position among the jobs of its name in its program, from 1.
    values
        By the expression that leads to each, such as ``args.rate``.
    command
        Digests of the command line, and of the environment variables that the source names.
    surroundings
        The working directory, the versions of libraries, and the options that affect results.
    sources, files
        Digests of the program's modules and of the files that the driver has read, by path.
    series
        The id that the runs of a command share until one of them ends in order (`taskgraph.core.checkpoints.series`).
    batch_job, restarts
        The id of the Slurm job, and how often it had been restarted.
    """

    position: int = 1
    values: Mapping[str, ReadValue] = field(default_factory=dict)
    command: Mapping[str, str] = field(default_factory=dict)
    surroundings: Mapping[str, str] = field(default_factory=dict)
    sources: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, str] = field(default_factory=dict)
    series: str = ""
    batch_job: str = ""
    restarts: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class JobNote:
    """What is learned about a job after its start, mostly by one rank by the end.

    Attributes
    ----------
    status
        The status of the job. Only the rank of task 0 gives it.
    files
        Digests of the files and modules that were read during the job, by path.
    written
        The sizes of the files that were written, by path.
    effects
        The variables and generators of the driver that its epochs have changed.
    incomparable
        The data of the tasks that no digest covers.
    is_passed
        Whether the job has failed, and its program has gone on to another job of its name.
    resumed_by
        The Slurm job that has resumed it last, and its restarts. That run may have failed without a checkpoint.
    """

    status: int | None = None
    files: Mapping[str, str] = field(default_factory=dict)
    written: Mapping[str, int] = field(default_factory=dict)
    effects: tuple[str, ...] = ()
    incomparable: tuple[str, ...] = ()
    is_passed: bool = False
    resumed_by: tuple[str, int] | None = None


def grows_with_epochs(old: ReadValue, new: ReadValue, old_epochs: int | None, new_epochs: int | None) -> bool:
    """Return whether a number has changed as the job's epochs have, like an end time or the last epoch."""
    if old.number is None or new.number is None or not old_epochs or not new_epochs:
        return False
    is_proportional = math.isclose(old.number * new_epochs, new.number * old_epochs)
    return is_proportional or (old.number, new.number) == (old_epochs - 1, new_epochs - 1)


def change_of(name: str, old: ReadValue, new: ReadValue) -> str:
    """Describe how a value has changed."""
    return (
        f"{name} had another value"
        if None in (old.number, new.number)
        else f"{name} is {new.exact} and was {old.exact}"
    )
