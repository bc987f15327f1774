"""The ways in which a job can differ from a stored one. The rules look only at a difference's source and certainty."""

from __future__ import annotations

from enum import Enum, Flag, auto

from taskgraph.data_classes import NamedTuple


class JobPart(Flag):
    """The source of a difference."""

    SIZE = auto()  # a number of tasks or epochs that the stored state does not fit
    INPUTS = auto()  # inputs=, the seed and code_version=
    TASKS = auto()  # the attributes of the tasks after `init`
    VALUES = auto()  # the values of the driver that the tasks' code reads
    OPTIONS = auto()  # the options that change what a job computes or writes
    CODE = auto()  # the functions and classes that the tasks can reach
    RECORDS = auto()  # what the stored job should have recorded about itself
    TASK_FILES = auto()  # the files that the tasks have read or listed
    OUTPUTS = auto()  # the files that the stored job has written, and that are lost
    LOST_STATE = auto()  # those among them that the tasks read through a mapped array
    OUTPUT_NAMES = auto()  # the values with a time stamp after which it has named its files
    EFFECTS = auto()  # the driver's variables that its epochs have changed, which a resume would not change again
    COMMAND = auto()  # the command line, and the environment variables that its source names
    DRIVER_FILES = auto()  # the files that only the driver has read
    SOURCES = auto()  # the source files of the program, wherever they have been edited
    SURROUNDINGS = auto()  # the rest: other values, libraries, and the working directory

    PARAMETERS = SIZE | INPUTS | TASKS | VALUES
    COMPUTATION = PARAMETERS | CODE | TASK_FILES
    PROGRAM = COMMAND | SOURCES | DRIVER_FILES | TASK_FILES


class Certainty(Flag):
    """How sure it is that a difference makes the job another computation."""

    CERTAIN = auto()
    DRAWN = auto()  # it may differ without a cause, as unseeded weights do, and the checkpoint has what it needs of it
    STAMP = auto()  # it differs in each run, as a time or the id of a batch job does
    UNKNOWN = auto()  # it cannot be compared, and may change by itself, as a database does
    DERIVED = auto()  # it cannot be compared, but changes only if the driver that has computed it does

    ANY = CERTAIN | DRAWN | STAMP | UNKNOWN | DERIVED


class Phrase(Enum):
    """How a message puts a difference."""

    REPLACED = "{subject} is {new} and was {old}"
    REPLACED_LIST = "{subject} are {new} and were {old}"
    EXCEEDED = "{subject} is {new}, but the job has already finished {old}"
    OTHER_VALUE = "{subject} had another value"
    OTHER_ORDER = "{subject} has another order"
    DIFFERS = "{subject} differs"
    CHANGED = "{subject} has changed"
    GONE = "{subject} is gone"
    NEW = "{subject} is new"
    OUTPUT_CHANGED = "its output {subject} has changed"
    OUTPUT_MISSING = "its output {subject} is missing"
    OVERWRITTEN = "job {new!r} has overwritten its output {subject}"
    EDITED = "the code of {subject} has changed"
    NOW_USED = "the tasks now use {subject}"
    INCOMPARABLE = "{subject} cannot be compared"
    OTHER_PYTHON = "{subject} cannot be compared between Python {old} and Python {new}"
    NOT_COMPARED = "{subject} were not compared"
    NOT_RECORDED = "{subject} was not recorded"
    OLDER = "an earlier version of taskgraph has written {subject}"
    VERBATIM = "{subject}"


class JobDifference(NamedTuple):
    """One difference. `subject` names the value, file or function. `old` and `new` are set if a message shows them."""

    source: JobPart
    subject: str
    phrase: Phrase
    certainty: Certainty = Certainty.CERTAIN
    old: str = ""
    new: str = ""


Differences = tuple[JobDifference, ...]


def replaced(source: JobPart, subject: str, old: str, new: str) -> JobDifference:
    """Return the difference of something whose old and new value can be shown."""
    return JobDifference(source, subject, Phrase.REPLACED, old=old, new=new)
