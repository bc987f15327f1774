"""All options of a job, with their meaning, unit, default and bounds.

An argument in the program takes precedence over the environment, and the environment over the default.
This module is the only place that reads ``TASKGRAPH_*``. `Config.from_env` refuses a variable that is not an option:
such a variable is a typing mistake, and the job would silently run without the option that the user wanted.
"""

from __future__ import annotations

import difflib
import json
import operator
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, fields
from datetime import timedelta
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypeAlias, get_args

from taskgraph.errors import UsageError
from taskgraph.program_needs import OF_STEPS, ProgramNeeds, needs_of
from taskgraph.spelling import read_duration, read_switch

Placement = Literal["buddy", "dedicated", "steps"]
"""``"steps"`` is that of `taskgraph.steps`, and no option: task i runs on rank i, and each death ends the attempt."""
ProgressMode = Literal["auto", "bar", "lines", "off"]
Waiting = Literal["auto", "spin", "yield"]
Resuming = Literal["auto", "never", "require", "changed", "keep", "idempotent"]
ResultPlace = Literal["all", "main"]
ArrayUse = Literal["sweep", "chain"]
Inputs: TypeAlias = tuple[tuple[str, str], ...]
"""What the results of a driver depend on: the path of each entry, and a text that is the same for equal values."""

PREFIX = "TASKGRAPH_"
JOB_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
_NODE = re.compile(r"[A-Za-z0-9_.-]{0,253}")
_CHOICES = {
    "placement": Literal["buddy", "dedicated"],
    "progress": ProgressMode,
    "waiting": Waiting,
    "resume": Resuming,
    "array": ArrayUse,
    "results": ResultPlace,
}
_SWITCHES = ("rehearse", "list_state", "watch", "strict", "random_streams", "waiter", "balance", "other_ranks")
_LONGEST_PATH = 4096
_INTERVALS = {"checkpoint_every", "checkpoint_every_s"}


class CheckPlan(NamedTuple):
    """What ``taskgraph check`` wants of one run of a program.

    Attributes
    ----------
    run
        0: the run that writes the checkpoint. 1 and 2 resume from it. 3 is undisturbed, like the first.
    steps
        The number of steps or epochs before the checkpoint, and after it. 0: end at the first step.
    job
        The number of the job in its program, from 1.
    directory
        Where the checkpoint and the records go.
    own_options
        The options by which the program's real runs find their checkpoints. `Config.from_env` fills them in.
    """

    run: int
    steps: int
    job: int
    directory: str
    own_options: Mapping[str, str] = {}

    @property
    def writes(self) -> bool:
        """Whether this run begins at the beginning, and writes a checkpoint."""
        return self.run in (0, 3)

    @property
    def store(self) -> str:
        """The place of the checkpoint."""
        return f"{self.directory}/store"

    @property
    def kept(self) -> str:
        """Where a program with `taskgraph.steps` leaves a copy of that place, since it may write later checkpoints."""
        return f"{self.directory}/kept"

    def encode(self) -> str:
        """Return the value of the option ``check``."""
        return json.dumps(self)

    @classmethod
    def decode(cls, text: str) -> CheckPlan:
        """Read the value of the option. Raises UsageError if ``taskgraph check`` did not write it."""
        with suppress(ValueError):
            match json.loads(text):
                case [int(run), int(steps), int(job), str(directory), dict(own_options)]:
                    return cls(run, steps, job, directory, own_options)
        raise UsageError(f"check={text!r} is not for you to set: run 'taskgraph check driver.py'")

    def options(self) -> dict[str, object]:
        """Return the options that take the place of the program's own."""
        store = {"checkpoint": self.store, "checkpoint_every": "auto", "checkpoint_every_s": None}
        return store | {"strict": 0, "resume": "auto", "rehearse": 0, "faults": "", "progress": "off", "record": None}


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """The options of one job. Creating a `Config` checks them.

    Raises
    ------
    UsageError
        An option is out of bounds. The message names the option, its value and the bounds.
    """

    name: str
    """Name of the job, of its keys in etcd and of its checkpoints: letters, digits, ``_``, ``.``, ``-``; at most 64
    characters. In a Slurm array the number of the array task is appended, as in ``heat.7``, unless `array` is
    ``"chain"``."""
    num_tasks: int
    """Number of tasks, at least 1."""
    epochs: int | None = None
    """Number of epochs, at least 1; None: until a task calls ``shutdown``."""
    backups: int = 0
    """Backup replicas of each task, at least 0."""
    placement: Placement = "buddy"
    """``"buddy"``: every rank runs tasks and backs up others; ``"dedicated"``: backup ranks only wait."""
    balance: int = 0
    """1: a graph measures its tasks, and moves them to other ranks when that pays."""
    lookahead: int = 0
    """How many epochs a rank of a graph may run ahead of the last commit, 0 to 1,000,000. More than 127 change
    nothing. The result does not depend on it."""
    protect_every: int | Literal["auto"] | None = None
    """Number of epochs between two snapshots of the protected state, at least 1; ``"auto"``: they take 1 % of the time,
    and small arrays are saved in each epoch; None: like ``"auto"``, but 1 if a task overrides ``committed``."""
    max_lost_s: float | None = None
    """The most work that a failure may cost, in seconds, 0.1 to 1e9; None: snapshots take 1 % of the time, however
    rare that makes them."""
    checkpoint: str | None = None
    """Where to write checkpoints: a path, or any URL that fsspec supports, the same place for all ranks; None: no
    checkpoints."""
    checkpoint_every: int | Literal["auto"] = "auto"
    """Number of epochs between two checkpoints, a multiple of `protect_every`, or of the outermost steps of
    `taskgraph.steps`; ``"auto"``: the interval with the least
    expected loss of time, computed from the measured cost of a checkpoint and `mtbf_s`. `from_env` takes a time, such
    as ``"10m"``, for `checkpoint_every_s`."""
    checkpoint_every_s: float | None = None
    """Time between two checkpoints, in seconds, 0.1 to 1e9; None: `checkpoint_every` decides."""
    keep_checkpoints: int = 2
    """Number of checkpoints to keep, 2 to 10000: the newest two, and others that are spread over the run."""
    checkpoint_timeout_s: float = 60.0
    """How long to try again when the store fails while the job starts or reads a checkpoint, in seconds, 0 to 86400."""
    resume: Resuming = "auto"
    """``"auto"``: resume from the newest complete checkpoint of this job, if there is one and the job has not finished
    or now has more epochs; ``"require"``: resume, whichever user wrote the checkpoint, or fail if there is none;
    ``"changed"``: like ``"auto"``, although the inputs differ; ``"keep"``: like ``"auto"``, and after an edit data that
    `taskgraph.steps` finds drawn anew keeps its saved value; ``"never"``: start from the beginning; ``"idempotent"``:
    like ``"auto"``, but a program that has finished does not run again, and is refused if it or its inputs differ."""
    other_ranks: int = 0
    """1: a job with `taskgraph.steps` may resume from a checkpoint of another number of ranks. In the program this may
    also be a dictionary with rules for its values."""
    array: ArrayUse = "sweep"
    """What the tasks of a job array are. ``"sweep"``: each is a job of its own; ``"chain"``: they run one at a time,
    and each continues the same job."""
    inputs: Inputs = ()
    """What else the results depend on. The job does not resume from a checkpoint that was made with other inputs. This
    option cannot be set in the environment."""
    outputs: bool | tuple[str, ...] = True
    """Whether the files that a program with `taskgraph.steps` has made go back with its variables. Files and
    directories: these go back too, although they were there before the job or a child process writes them. In the
    environment they are separated by ``:``."""
    outputs_limit_mb: int = 4096
    """How much old content of these files is kept between two boundaries and in all, in MiB, at least 0."""
    mtbf_s: float = 86400.0
    """Expected time between two failures that only a checkpoint survives, in seconds, 1 to 1e9."""
    seed: int = 0
    """Seed of every ``ctx.rng``, at least 0."""
    random_streams: int = 0
    """1: a graph seeds the global generators of random numbers before each call of a task, from `seed`, the task, the
    epoch and the processor."""
    results: ResultPlace = "all"
    """Which processes get the results of a graph: ``"all"``, or only the ``"main"`` one."""
    strict: int = 0
    """1: a graph or a job with `taskgraph.steps` ends with an error as soon as it is not protected. A graph also does
    not resume with another command line."""
    rehearse: int = 0
    """1: before each step or epoch, build each task anew and restore it, as a failure would. For a graph program this
    works in one process only."""
    list_state: int = 0
    """1: a loop program prints what its loops keep, by name and size, before the second step."""
    etcd: tuple[str, ...] = ()
    """Endpoints of an etcd, ``host:port``; none: the job starts its own. Name its members, not a grpc-proxy."""
    etcd_user: str | None = None
    """User name in that etcd."""
    etcd_password: str | None = None
    """Password of `etcd_user`. Set it in the environment or use `etcd_password_file`, never a command line."""
    etcd_password_file: str | None = None
    """File that contains the password; a trailing newline is ignored."""
    etcd_ca: str | None = None
    """File with the certificate of the authority (PEM); turns TLS on."""
    etcd_cert: str | None = None
    """File with the client certificate (PEM)."""
    etcd_key: str | None = None
    """File with the key of the client certificate (PEM)."""
    etcd_timeout_s: float = 10.0
    """How long to wait for an answer of etcd at the start, in seconds, 0.1 to 3600."""
    etcd_lost_after_s: float = 60.0
    """How long etcd may be unreachable before the job ends, in seconds, 1 to 86400. For the job's own etcd the limit
    always holds, for a user's etcd only while the job has to recover from a failure. Otherwise a job with a user's etcd
    continues, and ends only when etcd has been unreachable and the job has made no progress for 600 s."""
    lease_s: float = 3.0
    """A host that has not renewed its lease for so many seconds is declared dead, 2 to 3600. A job takes at least 3 s
    for each 4,000 ranks."""
    abort_grace_s: float = 5.0
    """How long user code may continue after the job has ended, before it is killed, in seconds, 0 to 3600."""
    stop_timeout_s: float = 60.0
    """How long a job that was told to stop waits for its next step or epoch, in seconds, 0 to 86400."""
    stall_timeout_s: float = 300.0
    """A rank without progress for so many seconds is reported, with its Python stack, 0 to 86400; 0: never."""
    ranks_per_host: int | None = None
    """For tests: treat each group of so many consecutive ranks as a host of its own; None: the machine is the host."""
    directory: str | None = None
    """Where the files of a job are on each host, its snapshots among them; None: ``/dev/shm``. This option can be set
    only in the environment."""
    node: str | None = None
    """What this host is lost together with, such as the node of a pod, or a rack: backups go to another one. The only
    option that may differ between ranks. None: a host is lost alone."""
    progress: ProgressMode = "auto"
    """``"bar"``, ``"lines"``, ``"off"``; ``"auto"``: a bar on a terminal, otherwise a line from time to time."""
    record: str | None = None
    """Where the record of the run is kept beyond its end: a file that ends with ``.json``, or a directory, as a path or
    a URL; yes: the working directory. None: it ends with the job."""
    watch: int = 1
    """0: the ranks take no samples, and the job has no record."""
    faults: str = ""
    """For tests: failures to inject, in the syntax of `taskgraph.testing.faults`."""
    proof: str | None = None
    """Directory where ranks write the final state, failures and recoveries, for ``taskgraph chaos``."""
    check: str | None = None
    """The `CheckPlan` of this run. ``taskgraph check`` sets it; do not set it yourself."""
    supervised: str | None = None
    """Run and attempt that this process belongs to. ``taskgraph run`` sets it; do not set it yourself."""
    command_directory: str | None = None
    """The directory in which ``taskgraph run`` was started. It sets this; do not set it yourself."""
    waiting: Waiting = "auto"
    """How a rank waits for messages: ``"spin"``, ``"yield"``; ``"auto"``: spin if each rank has a core."""
    threads: int | None = None
    """Number of threads of BLAS, OpenMP and PyTorch in each process, at least 1."""
    waiter: int = 1
    """0: under plain ``mpirun`` a graph does not fork, and ends when a rank dies. This option can be set only in the
    environment."""

    def __post_init__(self) -> None:
        name: object = self.name  # may be of any type if the caller uses no type checker
        if not isinstance(name, str) or not JOB_NAME.fullmatch(name):
            raise UsageError(
                f"name={self.name!r} is not a valid name: use letters, digits, '_', '.', '-', "
                "a letter or digit first, at most 64 characters"
            )
        self._bound("num_tasks", 1, 2**31 - 1)
        if self.epochs is not None:
            self._bound("epochs", 1, 2**62)
        self._bound("backups", 0, 1024)
        self._bound("lookahead", 0, 1_000_000)
        if self.protect_every not in (None, "auto"):
            self._bound("protect_every", 1, 2**31 - 1)
        self._bound("seed", 0, 2**128 - 1)
        if self.threads is not None:
            self._bound("threads", 1, 2**31 - 1)
        if self.ranks_per_host is not None:
            self._bound("ranks_per_host", 1, 2**31 - 1)
        if self.node is not None and not (isinstance(self.node, str) and _NODE.fullmatch(self.node)):
            raise UsageError(f"node={self.node!r} is not a valid name: use letters, digits, '_', '.', '-'")
        self._bound("etcd_timeout_s", 0.1, 3600)
        self._bound("lease_s", 2, 3600)
        self._bound("abort_grace_s", 0, 3600)
        self._bound("stop_timeout_s", 0, 86400)
        self._bound("etcd_lost_after_s", 1, 86400)
        self._bound("stall_timeout_s", 0, 86400)
        if self.max_lost_s is not None:
            self._bound("max_lost_s", 0.1, 1e9)
        self._bound("keep_checkpoints", 2, 10_000)
        self._bound("mtbf_s", 1, 1e9)
        self._bound("outputs_limit_mb", 0, 2**40)
        paths = self.outputs if isinstance(self.outputs, tuple) else [self.outputs] * (type(self.outputs) is not bool)
        if not all(isinstance(path, str) and path and "\0" not in path for path in paths):
            raise UsageError(
                f"outputs={self.outputs!r} is neither False nor a list of paths: write outputs=['results']"
            )
        self._bound("checkpoint_timeout_s", 0, 86400)
        self._check_checkpoints()
        if self.record is not None and (not isinstance(self.record, str) or not self.record):
            raise UsageError(
                f"record={self.record!r} is not a location: give a file such as 'run.json', or a directory"
            )
        if self.record is not None and not self.watch:
            raise UsageError(f"record={self.record!r} needs watch=1: a job that is not watched has no record")
        for option, allowed in _CHOICES.items():
            if getattr(self, option) not in get_args(Placement if option == "placement" else allowed):
                raise UsageError(f"{option}={getattr(self, option)!r} is not one of {', '.join(get_args(allowed))}")
        self._check_etcd()

    def _bound(self, option: str, low: float, high: float) -> None:
        value = getattr(self, option)
        in_seconds = option.endswith("_s")
        if not in_seconds and not isinstance(value, bool | int):
            with suppress(TypeError):  # accepts the integers of NumPy
                value = operator.index(value)
                object.__setattr__(self, option, value)
        if isinstance(value, bool) or not isinstance(value, (int, float) if in_seconds else int):
            raise UsageError(f"{option}={value!r} is not {_wanted(option)}")
        if not low <= value <= high:
            raise UsageError(f"{option}={value!r} is out of bounds: {low} to {high}")

    def _check_checkpoints(self) -> None:
        if not isinstance(self.inputs, tuple):
            raise UsageError(f"inputs={self.inputs!r} is not a tuple: set it in the driver, by Job(inputs=...)")
        if self.checkpoint is not None and (not isinstance(self.checkpoint, str) or not self.checkpoint):
            raise UsageError(f"checkpoint={self.checkpoint!r} is not a URL: give a path, or a str that fsspec supports")
        if (length := len(self.checkpoint or "")) > _LONGEST_PATH:
            raise UsageError(
                f"checkpoint={self.checkpoint!r:.60}... has {length} characters: give at most {_LONGEST_PATH}"
            )
        if self.checkpoint_every_s is not None:
            self._bound("checkpoint_every_s", 0.1, 1e9)
            if self.checkpoint_every != "auto":
                raise UsageError(
                    f"checkpoint_every={self.checkpoint_every!r} and checkpoint_every_s={self.checkpoint_every_s} both "
                    "say when to write checkpoints: give one of them"
                )
        if self.checkpoint_every != "auto":
            self._bound("checkpoint_every", 1, 2**31 - 1)
            if self.checkpoint_every % (self.snapshot_grid or 1):
                raise UsageError(
                    f"checkpoint_every={self.checkpoint_every} is not a multiple of "
                    f"protect_every={self.protect_every}: a checkpoint consists of snapshots of the protected state"
                )
        if self.resume == "require" and self.checkpoint is None:
            raise UsageError("resume='require' needs a checkpoint to resume from: set checkpoint= to its URL")

    def _check_etcd(self) -> None:
        for endpoint in self.etcd:
            host, colon, port = endpoint.rpartition(":")
            if not colon or not host or not port.isdigit() or not 0 < int(port) < 65536:
                raise UsageError(f"etcd={endpoint!r} is not an endpoint: write host:port, several with commas")
        if (self.etcd_cert is None) != (self.etcd_key is None):
            raise UsageError("etcd_cert and etcd_key belong together: give both or neither")
        if self.etcd_cert is not None and self.etcd_ca is None:
            raise UsageError("etcd_cert needs etcd_ca: name the authority that signed the server's certificate")
        if self.etcd_password is not None and self.etcd_password_file is not None:
            raise UsageError("give etcd_password or etcd_password_file, not both")
        if self.etcd_user is None and (self.etcd_password or self.etcd_password_file):
            raise UsageError("etcd_password is given without etcd_user")
        if self.etcd_user is not None and not (self.etcd_password or self.etcd_password_file):
            raise UsageError(f"etcd_user={self.etcd_user!r} has no password: set {PREFIX}ETCD_PASSWORD_FILE")
        if not self.etcd and (self.etcd_user or self.etcd_ca):
            raise UsageError("etcd_user and etcd_ca are for your own etcd: name its endpoints in etcd=")
        for option in ("etcd_password_file", "etcd_ca", "etcd_cert", "etcd_key"):
            path = getattr(self, option)
            if path is not None and not os.access(path, os.R_OK):
                raise UsageError(f"{option}={path!r} cannot be read")

    @property
    def snapshot_grid(self) -> int | None:
        """The number of epochs between two snapshots; None if they are paced."""
        return None if self.protect_every == "auto" else self.protect_every

    @property
    def uses_steps(self) -> bool:
        """Whether this is the job of `taskgraph.steps` or `taskgraph.protect`."""
        return self.needs == OF_STEPS

    @property
    def needs(self) -> ProgramNeeds:
        """What the program of this job needs of the engine."""
        return needs_of(self.placement)

    @property
    def check_plan(self) -> CheckPlan | None:
        """What ``taskgraph check`` wants of this run, or None."""
        return None if self.check is None else CheckPlan.decode(self.check)

    def password(self) -> str | None:
        """Return the password of `etcd_user`, from `etcd_password` or `etcd_password_file`."""
        if self.etcd_password_file is not None:
            return Path(self.etcd_password_file).read_text(encoding="utf-8").rstrip("\r\n")
        return self.etcd_password

    @classmethod
    def from_env(cls, environ: Mapping[str, str], **arguments: object) -> Config:
        """Create a `Config` from arguments, the environment and the defaults, in this order of precedence.

        Parameters
        ----------
        environ
            Usually ``os.environ``.
        **arguments
            Options given in the program. None means that an option is not given.
        """
        if (directory := arguments.get("directory")) is not None:
            raise UsageError(f"directory={directory!r}: set TASKGRAPH_DIRECTORY instead, which the launcher reads too")
        if (waiter := arguments.get("waiter")) is not None:
            raise UsageError(f"waiter={waiter!r} comes too late: set TASKGRAPH_WAITER, which 'import taskgraph' reads")
        refuse_unknown(environ)
        values = {option: _plain(option, value) for option, value in arguments.items() if value is not None}
        given = values.keys() | (_INTERVALS if values.keys() & _INTERVALS else set())
        for variable, text in environ.items():
            if variable.startswith(PREFIX) and (option := variable.removeprefix(PREFIX).lower()) not in given:
                values[option] = _parse(option, text)
        if isinstance(values.get("checkpoint_every"), timedelta) and "checkpoint_every_s" not in values:
            values["checkpoint_every_s"] = _plain("checkpoint_every_s", values.pop("checkpoint_every"))
        task = "" if values.get("array") == "chain" else array_task(environ)
        if task and isinstance(values.get("name"), str):  # the tasks of an array run the same driver at the same time
            values["name"] = f"{values['name']}.{task}"
        if "check" in values:
            own = {option: str(values[option]) for option in ("checkpoint", "name", "resume") if values.get(option)}
            plan = CheckPlan.decode(str(values["check"]))._replace(own_options=own)
            values |= plan.options() | {"check": plan.encode()}
        if isinstance(values.get("etcd"), str):
            values["etcd"] = _endpoints(str(values["etcd"]))
        elif isinstance(values.get("etcd"), list):
            values["etcd"] = tuple(values["etcd"])  # type: ignore[arg-type]
        return cls(**values)  # type: ignore[arg-type]


def array_task(environ: Mapping[str, str]) -> str:
    """Return the number of this task of a job array; empty outside of one."""
    return environ.get("SLURM_ARRAY_TASK_ID") or environ.get("PBS_ARRAY_INDEX", "")


def refuse_unknown(environ: Mapping[str, str]) -> None:
    """Raise `UsageError` for a variable that begins like those of the options, and is none of them."""
    known = sorted(map(variable_of, _kinds()))
    for variable in environ:
        if variable.startswith(PREFIX) and variable not in known:
            close = difflib.get_close_matches(variable.upper(), known, n=1, cutoff=0.9)
            way_out = f"write {close[0]}" if close else f"the options are {', '.join(known)}"
            raise UsageError(f"{variable} is not an option; {way_out}")


def variable_of(option: str) -> str:
    """Return the name of the environment variable that sets an option."""
    return PREFIX + option.upper()


def from_environment(option: str, environ: Mapping[str, str]) -> Any:
    """Return the value that the environment has for an option; None if it has none."""
    variable = variable_of(option)
    return _parse(option, environ[variable]) if variable in environ else None


def _kinds() -> dict[str, str]:
    return {field.name: str(field.type) for field in fields(Config)}


def _endpoints(text: str) -> tuple[str, ...]:
    return tuple(part.strip() for part in text.split(",") if part.strip())


def _plain(option: str, value: object) -> object:
    """Return an argument in the form that `Config` has. What is not understood stays as it is, and is refused there."""
    if option in _SWITCHES:
        return _parse(option, value, option) if isinstance(value, str) else value
    if option == "outputs":
        return _outputs(value)
    if isinstance(value, os.PathLike) and _kinds().get(option, "").startswith("str"):
        return os.fspath(value)
    if isinstance(value, timedelta) and option.endswith("_s"):
        return value.total_seconds()
    if option == "progress" and isinstance(value, bool | str) and (on := read_switch(str(value))) is not None:
        return "auto" if on else "off"
    if option == "record" and isinstance(value, int | str) and (on := read_switch(str(value))) is not None:
        return "." if on else None
    if not isinstance(value, str):
        return value
    if option.endswith("_s"):
        return value if (seconds := read_duration(value)) is None else seconds
    if option == "checkpoint_every" and (seconds := read_duration(value)) is not None:
        return timedelta(seconds=min(seconds, 1e10))  # beyond its bounds, but within those of the type
    word = value.strip().lower()
    words = ("auto",) if option in ("checkpoint_every", "protect_every") else get_args(_CHOICES.get(option))
    return word if word in words else value


def _outputs(value: object) -> object:
    if isinstance(value, str):
        return tuple(value.split(os.pathsep)) if (on := read_switch(value)) is None else on
    paths = [value] if isinstance(value, os.PathLike) else value
    if isinstance(paths, list | tuple):
        return tuple(os.fspath(one) if isinstance(one, os.PathLike) else one for one in paths) or True
    return value


def _parse(option: str, text: str, called: str | None = None) -> object:
    """Return the value that a text stands for. An error names the variable of the option, or else `called`."""
    kind = _kinds()[option]
    if option in _SWITCHES:
        if (on := read_switch(text)) is not None:
            return int(on)
    else:
        value = _plain(option, text)
        if not kind.startswith(("int", "float")) or not isinstance(value, str) or (value == "auto" and value in kind):
            return value
    try:
        return int(text) if kind.startswith("int") else float(text)
    except ValueError:
        raise UsageError(f"{called or variable_of(option)}={text!r} is not {_wanted(option)}") from None


def _wanted(option: str) -> str:
    """Describe the values of a numeric option, for an error message."""
    if option in _SWITCHES:
        return "yes or no: write 1, yes, true or on, or 0, no, false or off"
    if option == "checkpoint_every":
        return "an integer, 'auto', or a time such as 10m"
    if option == "protect_every":
        return "an integer or 'auto'; max_lost_s takes a time"
    return "a number of seconds, or a time such as 90s, 10m or 2h" if option.endswith("_s") else "an integer"
