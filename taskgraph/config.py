"""All options of a job, each with its type, bounds, default, meaning, and the kinds of program that have it.

An argument in the program takes precedence over the environment, and the environment over the default.
This module declares and parses the ``TASKGRAPH_*`` variables. Code that needs one without a `Config` usually calls
`from_environment`. `Config.from_env` refuses a variable that is not an option: such a variable is a typing mistake, and
the job would silently run without the option that the user wanted.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import timedelta
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, Literal, TypeAlias, get_args, get_type_hints

from taskgraph import option_values as takes
from taskgraph.core.program_needs import OF_GRAPHS, OF_RUN, OF_STEPS, ProgramNeeds
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.errors import UsageError

Placement = Literal["buddy", "dedicated"]
ProgressMode = Literal["auto", "bar", "lines", "off"]
Waiting = Literal["auto", "spin", "yield"]
Resuming = Literal["auto", "never", "require", "changed", "keep", "idempotent"]
ResultPlace = Literal["all", "main"]
SnapshotPlace = Literal["auto", "memory", "disk"]
ArrayUse = Literal["sweep", "chain"]
Inputs: TypeAlias = tuple[tuple[str, str], ...]
"""What the results of a driver depend on: the path of each entry, and a text that is the same for equal values."""

PREFIX = "TASKGRAPH_"
JOB_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
_NAME_RULE = "a valid name: use letters, digits, '_', '.', '-'"
_NAME = takes.matching(JOB_NAME.pattern, f"{_NAME_RULE}, a letter or digit first, at most 64 characters")
_INPUTS = takes.Domain("a tuple: set it in the driver with Job(inputs=...)", lambda value: isinstance(value, tuple))
_LOCAL_PATH = takes.matching(r"(?!\w+://)[^\0]{1,4096}", "a path on a file system, such as 'log.csv'")
_MOST_REPLAYED = 1000
_INTERVALS = {"checkpoint_every", "checkpoint_every_s"}


class ProgramKind(Enum):
    """A kind of program, by the call that takes its options."""

    GRAPH = "tg.Job"
    RUN = "tg.run"
    STEPS = "tg.steps"


_NEEDS = {ProgramKind.GRAPH: OF_GRAPHS, ProgramKind.RUN: OF_RUN, ProgramKind.STEPS: OF_STEPS}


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
    ranks
        For a graph on several ranks: the epoch in which one of them is killed, or -1, and the last epoch to record.
    """

    run: int
    steps: int
    job: int
    directory: str
    own_options: Mapping[str, str] = {}
    ranks: tuple[int, ...] = ()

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
                case [int(run), int(steps), int(job), str(directory), dict(own_options), list(ranks)]:
                    return cls(run, steps, job, directory, own_options, tuple(ranks))
        raise UsageError(f"check={text!r} is an internal option: run 'taskgraph check driver.py' instead")

    def options(self) -> dict[str, object]:
        """Return the options that take the place of the program's own."""
        store = {"checkpoint": self.store, "checkpoint_every": "auto", "checkpoint_every_s": None, "snapshots": "auto"}
        silent = {"progress": "off", "record": None, "log": None, "replay": "off"}
        options: dict[str, object] = store | silent | {"strict": 0, "resume": "auto", "rehearse": 0, "faults": ""}
        if self.ranks:
            options |= {"ranks_per_host": 1, "node": None, "backups": 1, "placement": "buddy", "balance": 0}
            options |= {"protect_every": 1, "max_lost_s": None, "proof": None}
            login = (f"etcd_{name}" for name in ("user", "password", "password_file", "ca", "cert", "key"))
            options |= {"etcd": (), **dict.fromkeys(login)}  # in the user's etcd, a running job may have this name
        return options


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """The options of one job. Creating a `Config` checks them, and raises `UsageError` for an invalid one.

    An option is annotated with the values that it takes, and with the kinds of program that have it unless all do.
    ``docs/site/option_tables.py`` writes the tables of ``docs/reference/options.md`` from these declarations.
    """

    # Tasks
    num_tasks: Annotated[int, takes.integer(1), ProgramKind.GRAPH, ProgramKind.RUN]
    """The number of tasks; `tg.run` calls it `tasks`."""
    seed: Annotated[int, takes.integer(0, 2**128 - 1), ProgramKind.GRAPH, ProgramKind.RUN] = 0
    """The seed of the tasks' random generators. Without it, a graph's global ones follow the script or entropy."""
    placement: Annotated[Placement, takes.choice("buddy", "dedicated"), ProgramKind.GRAPH, ProgramKind.RUN] = "buddy"
    """With `'dedicated'`, some ranks only keep backups."""
    rehearse: Annotated[int, takes.FLAG, ProgramKind.GRAPH, ProgramKind.RUN] = 0
    """[Restore each task](faults.md#rehearse-in-one-process) before every step or epoch."""

    # Graphs
    epochs: Annotated[int | None, takes.integer(1, 2**62), ProgramKind.GRAPH] = None
    """The number of epochs; by default, run until `shutdown`."""
    balance: Annotated[int | None, takes.FLAG, ProgramKind.GRAPH] = None
    """[Move tasks](placement.md#balancing) away from busy ranks and slow hosts. By default, tasks move only
    [to idle ranks after a loss](placement.md#spare-ranks), and with `False` never."""
    lookahead: Annotated[int, takes.integer(0, 1_000_000), ProgramKind.GRAPH] = 0
    """How many epochs a rank may [run ahead](running-ahead.md) of the slowest. Values above 127 have no further
    effect."""
    results: Annotated[ResultPlace, takes.choice(*get_args(ResultPlace)), ProgramKind.GRAPH] = "all"
    """Which ranks get [the results](graphs.md#the-driver)."""
    random_streams: Annotated[int, takes.FLAG, ProgramKind.GRAPH] = 0
    """[Seed the global generators](graphs.md#random-numbers) for each call of a task."""
    protect_every: Annotated[int | Literal["auto"] | None, takes.EPOCHS, ProgramKind.GRAPH] = None
    """Epochs between snapshots; `'auto'` and `None` [adapt to their cost](graphs.md#how-often-state-is-saved)."""
    lazy_backups: Annotated[int | None, takes.FLAG, ProgramKind.GRAPH] = None
    """Backups keep only snapshots, and run `init` when they take over. By default, this is enabled unless you pass
    `backups`, and then if the job uses GPUs or has [a large state](large-state.md#in-memory)."""
    retries: Annotated[int, takes.integer(0), ProgramKind.GRAPH] = 0
    """How many times to [try again](replay.md#retries) after an exception in a task."""
    replay: Annotated[str, takes.REPLAY, ProgramKind.GRAPH] = "on"
    """Whether a failing task leaves [a replay](replay.md); `'3:100-104'` also records these epochs of task 3."""
    replay_timeout_s: Annotated[float, takes.seconds(0.1, 86400), ProgramKind.GRAPH] = 120.0
    """How long a failed job may take to record a replay."""

    # Protection
    name: Annotated[str, _NAME]
    """Names the job and its checkpoints; `tg.steps` defaults to the script's name."""
    backups: Annotated[int | None, takes.integer(0, 1024)] = None
    """Copies of each snapshot on other hosts. By default, a job on several hosts has one."""
    snapshots: Annotated[SnapshotPlace, takes.choice(*get_args(SnapshotPlace))] = "auto"
    """Where snapshots are kept. With `'auto'`, a graph keeps them [on disk](large-state.md#on-disk) if they do not fit
    into memory."""
    max_lost_s: Annotated[float | None, takes.seconds(0.1, 1e9)] = None
    """The [most work that a failure may cost](failures.md#what-a-failure-costs)."""
    strict: Annotated[int, takes.FLAG] = 1
    """End a [graph](graphs.md#protected-or-not), [`tg.run`](loops.md#protected-or-not),
    [`tg.steps`](steps.md#protected-or-not), a pool or a trainer that knows of lost state or a wrong result. `False`
    accepts the risk, with a warning, except for a pool's call that changes a global array."""
    list_state: Annotated[int, takes.FLAG, ProgramKind.RUN] = 0
    """Print what is saved."""
    outputs: Annotated[bool | tuple[str, ...], takes.PATHS, ProgramKind.STEPS] = True
    """Roll back [output files](outputs.md); pass a list to include further paths (`a:b` in the environment)."""
    outputs_limit_mb: Annotated[int, takes.integer(0, 2**40), ProgramKind.STEPS] = 4096
    """The size limit of the journal of output files, in MiB."""
    lease_s: Annotated[float, takes.seconds(2, 3600)] = 3.0
    """The heartbeat timeout of a host. Large jobs raise it to at least 3 s per 4,000 ranks."""
    ucx_recovery: Annotated[int, takes.FLAG, ProgramKind.GRAPH, ProgramKind.RUN] = 0
    """Recover in place [over InfiniBand and RoCE](clusters.md#fast-networks). Run `taskgraph doctor` first."""
    node: Annotated[str | None, takes.matching(r"[A-Za-z0-9_.-]{0,253}", _NAME_RULE)] = None
    """This host's failure domain, such as its rack; backups go to a different domain. No other option may differ
    between ranks."""

    # Checkpoints
    checkpoint: Annotated[str | None, takes.STORE] = None
    """A directory or URL for [checkpoints](checkpoints.md), in place of a script's
    [default folder](checkpoints.md#the-default-folder). `False`, or `off` in the environment, turns them off."""
    checkpoint_every: Annotated[int | Literal["auto"], takes.INTERVAL] = "auto"
    """The interval between checkpoints: a number of epochs or outermost steps, or a time such as `'10m'`."""
    checkpoint_every_s: Annotated[float | None, takes.seconds(0.1, 1e9)] = None
    """The interval between checkpoints, in seconds."""
    mtbf_s: Annotated[float, takes.seconds(1, 1e9)] = 86400.0
    """For `'auto'`: the mean time between failures that need a checkpoint."""
    keep_checkpoints: Annotated[int, takes.integer(2, 10_000)] = 2
    """How many checkpoints to keep, so that you can [go back](checkpoints.md#going-back)."""
    resume: Annotated[Resuming, takes.choice(*get_args(Resuming))] = "auto"
    """[Whether a job resumes](stored-jobs.md#the-option-resume), returns its stored results, or computes again."""
    other_ranks: Annotated[int, takes.FLAG, ProgramKind.STEPS] = 0
    """Resume on [a different number of ranks](other-ranks.md); also takes a dictionary of rules."""
    array: Annotated[ArrayUse, takes.choice(*get_args(ArrayUse))] = "sweep"
    """Whether each task of a job array is a separate job, or
    [continues the previous one](clusters.md#arrays-and-chains)."""
    inputs: Annotated[Inputs, _INPUTS] = ()
    """[What the results depend on](resuming.md#the-same-computation); keyword only."""
    code_version: Annotated[str | None, takes.VERSION, ProgramKind.GRAPH, ProgramKind.RUN] = None
    """A text or a number. While it stays the same, [finished jobs are kept](stored-jobs.md#what-counts) through edits
    outside the code of their tasks."""
    checkpoint_timeout_s: Annotated[float, takes.seconds(0, 86400)] = 60.0
    """How long to retry a store that cannot be read, and to wait for a write that makes no progress."""
    stop_timeout_s: Annotated[float, takes.seconds(0, 86400)] = 60.0
    """How long [a stop](checkpoints.md#stopping-a-job) waits for the next step."""

    # etcd
    etcd: Annotated[tuple[str, ...], takes.ENDPOINTS] = ()
    """`host:port,...` of your etcd's members, not of a grpc-proxy; by default the job starts one."""
    etcd_user: Annotated[str | None, takes.TEXT] = None
    etcd_password: Annotated[str | None, takes.TEXT] = None
    etcd_password_file: Annotated[str | None, takes.FILE] = None
    """The user name and password for your etcd. Keep the password off command lines."""
    etcd_ca: Annotated[str | None, takes.FILE] = None
    etcd_cert: Annotated[str | None, takes.FILE] = None
    etcd_key: Annotated[str | None, takes.FILE] = None
    """The PEM files for your etcd; `etcd_ca` turns TLS on."""
    etcd_timeout_s: Annotated[float, takes.seconds(0.1, 3600)] = 10.0
    """The connection timeout at startup."""
    etcd_lost_after_s: Annotated[float, takes.seconds(1, 86400)] = 60.0
    """How long etcd may be unreachable before the job ends. If you run etcd yourself, this limit applies only during a
    recovery. At other times, the job ends once it has neither reached your etcd nor made progress for 600 s."""

    # Watching, testing and tuning
    progress: Annotated[ProgressMode, takes.switchable(takes.choice(*get_args(ProgressMode)), "auto", "off")] = "auto"
    """How to show progress. The default is a bar on a terminal, and lines elsewhere."""
    record: Annotated[str | None, takes.switchable(takes.LOCATION, ".", None)] = None
    """A `.json` file or a directory for [the record](watching.md#the-record); `True` is the working directory."""
    log: Annotated[str | None, takes.switchable(_LOCAL_PATH, ".", None), ProgramKind.GRAPH, ProgramKind.RUN] = None
    """A `.csv` file or a directory for [logged numbers](watching.md#logging-numbers)."""
    watch: Annotated[int, takes.FLAG] = 1
    """Profile the job and keep a record."""
    stall_timeout_s: Annotated[float, takes.seconds(0, 86400)] = 300.0
    """How long a rank may make no progress before it is reported with its stack. `0` disables the report."""
    abort_grace_s: Annotated[float, takes.seconds(0, 3600)] = 5.0
    """How long your code may continue after the job fails."""
    directory: Annotated[str | None, takes.TEXT._replace(is_keyword=False)] = None
    """[Replaces `/dev/shm`](clusters.md#shared-memory)."""
    sweepers: Annotated[int, takes.FLAG._replace(is_keyword=False)] = 1
    """With `0`, a Slurm job starts no [step of its own](clusters.md#for-administrators), and has no rescue if Slurm
    ends it."""
    waiter: Annotated[int, takes.FLAG._replace(is_keyword=False)] = 1
    """With `0`, [a job under plain `mpirun`](failures.md#under-plain-mpirun) does not fork, and ends if any rank
    dies."""
    waiting: Annotated[Waiting, takes.choice(*get_args(Waiting))] = "auto"
    """By default a waiting rank spins if it has a core to itself."""
    threads: Annotated[int | None, takes.integer(1)] = None
    """[Threads](placement.md#threads) of BLAS, OpenMP and PyTorch in each process."""
    faults: Annotated[str, takes.TEXT] = ""
    """[Failures to inject](faults.md#inject-one-failure)."""
    ranks_per_host: Annotated[int | None, takes.integer(1)] = None
    """Ranks per simulated host, for tests."""
    proof: Annotated[str | None, takes.TEXT] = None  # the directory for the final state, failures and recoveries
    check: Annotated[str | None, takes.TEXT] = None  # an encoded `CheckPlan`
    supervised: Annotated[str | None, takes.TEXT] = None  # the run and the attempt that this process belongs to
    command_directory: Annotated[str | None, takes.TEXT] = None
    """Set by `taskgraph chaos`, `check` and `run`."""
    needs: ProgramNeeds = OF_RUN
    """What the program needs of the engine. This is no option: it follows from the kind of program."""
    has_default_checkpoint: bool = False
    """Whether the user has neither given `checkpoint` nor turned it off. A job then sets it to the default folder."""

    def __post_init__(self) -> None:
        for option, field in self.__dataclass_fields__.items():
            if option in VALUES and (value := getattr(self, option)) is not field.default:
                object.__setattr__(self, option, VALUES[option].checked(option, value))
        if self.record is not None and not self.watch:
            raise UsageError(f"record={self.record!r} needs watch=1: a job that is not watched has no record")
        self._check_checkpoints()
        self._check_etcd()
        self._check_replay()

    def _check_replay(self) -> None:
        if self.replay_range is None:
            return
        task, epochs = self.replay_range
        if task >= self.num_tasks:
            raise UsageError(f"replay={self.replay!r} names task {task}, but the tasks are 0 to {self.num_tasks - 1}")
        if not 0 < epochs.stop - epochs.start <= _MOST_REPLAYED:
            raise UsageError(f"replay={self.replay!r} must be an ascending range of 1 to {_MOST_REPLAYED} epochs")
        if self.epochs is not None and epochs.start >= self.epochs:
            raise UsageError(f"replay={self.replay!r} is beyond the job's end: the epochs are 0 to {self.epochs - 1}")

    def _check_checkpoints(self) -> None:
        if self.checkpoint_every != "auto" and self.checkpoint_every_s is not None:
            raise UsageError(
                f"checkpoint_every={self.checkpoint_every!r} and checkpoint_every_s={self.checkpoint_every_s} both "
                "control when to write checkpoints: set only one of them"
            )
        if self.checkpoint_every != "auto" and self.checkpoint_every % (self.snapshot_grid or 1):
            raise UsageError(
                f"checkpoint_every={self.checkpoint_every} is not a multiple of "
                f"protect_every={self.protect_every}: a checkpoint consists of snapshots of the state"
            )
        if self.snapshots == "disk" and self.checkpoint is None and not self.has_default_checkpoint:
            raise UsageError("snapshots='disk' needs a place for them: set checkpoint= to a directory or URL")

    def _check_etcd(self) -> None:
        for endpoint in self.etcd:
            host, colon, port = str(endpoint).rpartition(":")
            if not colon or not host or not port.isdigit() or not 0 < int(port) < 65536:
                raise UsageError(f"etcd={endpoint!r} is not an endpoint: write host:port, several with commas")
        if (self.etcd_cert is None) != (self.etcd_key is None):
            raise UsageError("etcd_cert and etcd_key must be set together")
        if self.etcd_cert is not None and self.etcd_ca is None:
            raise UsageError(
                "etcd_cert needs etcd_ca: set it to the certificate authority that signed the server's certificate"
            )
        if self.etcd_password is not None and self.etcd_password_file is not None:
            raise UsageError("set etcd_password or etcd_password_file, not both")
        if self.etcd_user is None and (self.etcd_password or self.etcd_password_file):
            raise UsageError("etcd_password is set without etcd_user")
        if self.etcd_user is not None and not (self.etcd_password or self.etcd_password_file):
            raise UsageError(f"etcd_user={self.etcd_user!r} has no password: set {PREFIX}ETCD_PASSWORD_FILE")
        if not self.etcd and (self.etcd_user or self.etcd_ca):
            raise UsageError("etcd_user and etcd_ca apply only to your own etcd: list its endpoints in etcd=")

    def backups_on(self, hosts: Iterable[object]) -> int:
        """Return the number of backups that the job aims at, given the host of each rank."""
        return int(len(set(hosts)) > 1) if self.backups is None else self.backups

    @property
    def given_checkpoint(self) -> str | None:
        """The place of the checkpoints if the user has chosen one. Only there do they outlast a run that succeeds."""
        return None if self.has_default_checkpoint else self.checkpoint

    @property
    def moves_tasks(self) -> bool:
        """Whether tasks may move without a death, at least to idle ranks after one."""
        return self.needs.has_movable_tasks and self.balance != 0

    @property
    def snapshot_grid(self) -> int | None:
        """The number of epochs between two snapshots; None if they are paced."""
        return None if self.protect_every == "auto" else self.protect_every

    @property
    def replay_range(self) -> tuple[int, range] | None:
        """The task and the epochs that `replay` asks for, or None."""
        numbers = [int(number) for number in re.findall(r"\d+", self.replay)]
        return (numbers[0], range(numbers[1], numbers[-1] + 1)) if numbers else None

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
    def from_env(cls, environ: Mapping[str, str], kind: ProgramKind | None = None, /, **arguments: object) -> Config:
        """Create a `Config` from arguments, the environment and the defaults, in this order of precedence.

        Parameters
        ----------
        environ
            Usually ``os.environ``.
        kind
            The options that this kind of program lacks keep their defaults. None: read all options.
        **arguments
            Options given in the program. None means that an option is not given.
        """
        refuse_unknown(environ)
        # Checkpoints of every kind record the number of tasks and the seed, and are compared by them.
        options = [option for option in VALUES if kind in (None, *KINDS[option]) or option in ("num_tasks", "seed")]
        given = _given(arguments)
        values: dict[str, Any] = {option: VALUES[option].read(given[option]) for option in options if option in given}
        overridden = given.keys() | (_INTERVALS if given.keys() & _INTERVALS else set())
        for option in options:
            if variable_of(option) in environ and option not in overridden:
                values[option] = from_environment(option, environ)
        if isinstance(values.get("checkpoint_every"), timedelta) and "checkpoint_every_s" not in values:
            values["checkpoint_every_s"] = values.pop("checkpoint_every").total_seconds()
        task = "" if values.get("array") == "chain" else array_task(environ)
        if task and isinstance(values.get("name"), str):  # the tasks of an array run the same driver at the same time
            values["name"] = f"{values['name']}.{task}"
        if "check" in values:
            own = {option: str(values[option]) for option in ("checkpoint", "name", "resume") if values.get(option)}
            plan = CheckPlan.decode(str(values["check"]))._replace(own_options=own)
            values |= plan.options() | {"check": plan.encode()}
        config = cls(**values, needs=_NEEDS[kind or ProgramKind.RUN], has_default_checkpoint="checkpoint" not in values)
        if config.max_lost_s is not None and config.snapshot_grid is not None:
            both = f"max_lost_s={config.max_lost_s} and protect_every={config.snapshot_grid}"
            raise UsageError(f"{both} both control when to take snapshots: set only one of them")
        return config


_HINTS = get_type_hints(Config, include_extras=True)
_DECLARED = {option: hint.__metadata__ for option, hint in _HINTS.items() if hasattr(hint, "__metadata__")}
VALUES: dict[str, takes.Domain] = {option: declared[0] for option, declared in _DECLARED.items()}
KINDS: dict[str, tuple[ProgramKind, ...]] = {
    option: declared[1:] or tuple(ProgramKind) for option, declared in _DECLARED.items()
}
"""The kinds of program that take a keyword: the options, and the parameters that are easily mistaken for options."""
KINDS |= {"weights": (ProgramKind.GRAPH,), "place": (ProgramKind.GRAPH,), "tasks": (ProgramKind.RUN,)}
KINDS |= {"keep": (ProgramKind.STEPS,), "scratch": (ProgramKind.STEPS,)}


def _given(arguments: Mapping[str, object]) -> dict[str, object]:
    """Return the arguments that are not None. Raise `UsageError` for one that no kind of program takes."""
    for option, value in arguments.items():
        if option not in KINDS:
            raise UsageError(f"{option}={value!r:.60} is not an option; {_way_out(option, sorted(VALUES), 0.7)}")
        if value is not None and option in VALUES and not VALUES[option].is_keyword:
            raise UsageError(
                f"{option}={value!r} cannot be set from within the program: set {variable_of(option)} before the "
                "program starts"
            )
    return {option: value for option, value in arguments.items() if value is not None}


def _way_out(name: str, known: list[str], similarity: float) -> str:
    plurals = [one for one in known if one.lower() == name.lower().removesuffix("y") + "ies"]
    import difflib  # only a mistake pays for it

    close = plurals or difflib.get_close_matches(name, known, n=1, cutoff=similarity)
    return f"write {close[0]}" if close else f"the options are {', '.join(known)}"


def array_task(environ: Mapping[str, str]) -> str:
    """Return the number of this task of a job array; empty outside of one."""
    return environ.get("SLURM_ARRAY_TASK_ID") or environ.get("PBS_ARRAY_INDEX", "")


def refuse_unknown(environ: Mapping[str, str]) -> None:
    """Raise `UsageError` for a variable that begins like those of the options, and is none of them."""
    known = sorted(map(variable_of, VALUES))
    for variable in environ:
        if variable.startswith(PREFIX) and variable not in known:
            raise UsageError(f"{variable} is not an option; {_way_out(variable.upper(), known, 0.9)}")


def variable_of(option: str) -> str:
    """Return the name of the environment variable that sets an option."""
    return PREFIX + option.upper()


def from_environment(option: str, environ: Mapping[str, str]) -> Any:
    """Return the value that the environment has for an option; None if it has none."""
    variable = variable_of(option)
    return VALUES[option].parse(variable, environ[variable]) if variable in environ else None
