"""Draw launches from a seed: the jobs that run the programs, their placements, options, limits and failures.

To start a job costs far more than to run a program. So a launch has several jobs, and a job several programs.
"""

import random
from collections import Counter
from dataclasses import dataclass, field, replace

from taskgraph.core.protocol import faults
from taskgraph.trace import DISK_POINTS, PHASES
from tests.kills import generator, values, writes
from tests.kills.generator import LONG, MEDIUM, SHORT, Scope
from tests.kills.program import timeline

LOW_THRESHOLDS = {
    "FAR_BYTES": (4000, 6000),
    "PIECEWISE_BYTES": (4096, 8192),
    "LEAST_PIECE_BYTES": (1024, 5000),
    "MOST_PIECE_BYTES": (2048, 8192),
    "FAR_PIECE_BYTES": (1024, 5000),
    "MESSAGE_BYTES": (8192, 20_000),
    "HELD_BYTES": (0, 64),
    "REUSED_BYTES": (0, 64),
    "POOLED_BYTES": (1024,),
    "REAPED_BYTES": (4096,),
    "KEPT_BYTES": (8192,),
    "BESIDE_BYTES": (16, 512),
    "READ_AHEAD_BYTES": (0, 20_000),
    "FRAMES": (2, 5),
    "FRAGMENTS": (32, 64),
    "RECEIPTS": (4,),
    "MAILBOX_VALUES": (2, 8),
    "MAILBOX_BYTES": (4096,),
    "COMPOSED_TASKS": (1, 2),
    "MANY_TASKS": (1,),
    "ORDERED_PROCESSORS": (4,),
    "ALIASES": (2,),
    "FANOUT": (2, 3),
    "ALL_OPEN": (0,),
    "RADIX": (2, 3),
    "SHORT_BYTES": (0, 16),
    "LONG_VALUE_BYTES": (16, 1024),
    "ANNOUNCED_BYTES": (16,),
    "LONG_ARRAY_BYTES": (16, 1024),
    "VERY_LONG_ARRAY_BYTES": (16, 1024),
    "SCAN_PIECE_BYTES": (512,),
    "LEAST_SCAN_PIECE_BYTES": (8,),
    "FEW_TASKS": (2,),
    "SMALL_BYTES": (0,),
    "SMALL_TASKS": (1,),
    "SMALL_BACKUP_BYTES": (0,),
    "CALLS_BYTES": (1, 200),
    "LARGE_STATE": (2048,),
    "TEMPORARY_BYTES": (1024,),
    "SHARED_BYTES": (16,),
    "BLOCK_BYTES": (1024,),
    "GIL_BYTES": (0,),
    "UNCACHED_BYTES": (4096,),
    "PAGED_SLOT_BYTES": (4096,),
    "HUGE_SLOT_BYTES": (64 << 10,),
    "LARGE_BASE_BYTES": (1024,),
    "RUNS": (2, 8),
    "PACKED_BYTES": (512, 2048),
    "STREAMED_BYTES": (0, 8192),
    "STREAM_PIECE_BYTES": (1024, 4096),
    "LONG_COPY_BYTES": (0, 4096),
    "LONG_RESULT_BYTES": (1024,),
    "EAGER_RESULT_BYTES": (0, 4096),
}
"""The values to which a seed may lower each threshold. `EAGER_BYTES` has to hold the longest header, so it stays."""

LOW_MPI_LIMITS = {
    "TCP": [
        {"OMPI_MCA_btl_tcp_eager_limit": (1024, 4096), "OMPI_MCA_btl_tcp_rndv_eager_limit": (256, 1024)},
        {"OMPI_MCA_btl_tcp_max_send_size": (4096, 16384)},
        {
            "OMPI_MCA_btl_tcp_rdma_pipeline_send_length": (1024, 8192),
            "OMPI_MCA_btl_tcp_min_rdma_pipeline_size": (0, 8192),
        },
        {"OMPI_MCA_btl_tcp_rdma_pipeline_frag_size": (4096, 65536)},
        {"OMPI_MCA_btl_tcp_sndbuf": (65536,), "OMPI_MCA_btl_tcp_rcvbuf": (131072,)},
        {"OMPI_MCA_btl_tcp_free_list_num": (1,), "OMPI_MCA_btl_tcp_free_list_inc": (1, 4)},
        {"OMPI_MCA_btl_tcp_free_list_max": (64, 256)},
    ],
    "shared memory": [
        {"OMPI_MCA_btl_sm_eager_limit": (512, 2048), "OMPI_MCA_btl_sm_rndv_eager_limit": (256, 512)},
        {"OMPI_MCA_btl_sm_max_send_size": (4096, 8192)},
        {"OMPI_MCA_btl_sm_fbox_threshold": (1, 4), "OMPI_MCA_btl_sm_fbox_size": (1024, 4096)},
        {"OMPI_MCA_btl_sm_free_list_num": (1,), "OMPI_MCA_btl_sm_free_list_inc": (1, 4)},
        {"OMPI_MCA_btl_sm_free_list_max": (64, 256)},
    ],
    "UCX": [{"UCX_RNDV_THRESH": (512, 8192)}, {"UCX_ZCOPY_THRESH": (512, 4096)}],
    "ob1": [
        {"OMPI_MCA_pml_ob1_send_pipeline_depth": (1, 2), "OMPI_MCA_pml_ob1_recv_pipeline_depth": (1, 2)},
        {"OMPI_MCA_pml_ob1_free_list_num": (1,), "OMPI_MCA_pml_ob1_free_list_inc": (1,)},
    ],
}
"""Groups of variables that a launch may set. A free list with a limit fills, and MPI then queues its requests."""

MIB = 1 << 17
"""The number of items in a MiB of a table."""
MOST_UNUSED_BYTES = 4 << 20
"""More shared memory outside all slots is a leak. Small slots wait for their next use, and files grow in steps."""
PROGRAMS_PER_SEED = 100
IN_FLIGHT = ("send.put", "send.middle", "send.pending", "compute.end")
"""At these points, the values of a rank may be on their way."""


@dataclass(frozen=True)
class Failures:
    """The deaths of one job.

    Attributes
    ----------
    faults, alarms
        Deaths at points of the engine, and at any instruction: (rank, epoch, seconds after that has begun).
    late
        The survivors that stay between two generations: (rank, arguments of `probes.be_late`).
    victims
        The ranks that may die.
    may_lose_state
        Whether more hosts may lose all their ranks than there are backups.
    """

    faults: str = ""
    alarms: tuple = ()
    late: tuple = ()
    victims: tuple = ()
    may_lose_state: bool = False


@dataclass(frozen=True)
class Job:
    """Programs with the same number of tasks, which run one after the other, and how they are run.

    Attributes
    ----------
    kind
        ``graph``, or ``run`` for `tg.run`.
    options, places
        Its keywords, and the rank of each task, modulo the number of ranks. Empty: taskgraph places them.
    shutdowns
        The tasks that end the job after its last program, with their statuses. Empty: the option ``epochs`` does.
    errors
        Pairs of a task and an epoch in which it fails once.
    counts_commits
        Whether the tasks override ``committed``.
    pace
        Snapshots are taken ``always``, or by their ``cost``. With ``uneven``, some epochs seem to take a second.
    moves_eagerly
        Whether tasks move for any gain, after a few epochs however short.
    writes
        The `writes.STYLES` in which its tasks write files.
    interruption
        ``stop`` or ``crash``, and the epoch in which that ends the first launch.
    """

    programs: tuple
    kind: str = "graph"
    seed: int = 0
    options: dict = field(default_factory=dict)
    places: tuple = ()
    shutdowns: dict = field(default_factory=dict)
    errors: tuple = ()
    counts_commits: bool = False
    pace: str = "cost"
    moves_eagerly: bool = False
    thresholds: dict = field(default_factory=dict)
    failures: Failures | None = None
    writes: tuple = ()
    interruption: tuple = ()

    @property
    def status(self):
        return max(self.shutdowns.values(), default=0)


@dataclass(frozen=True)
class Launch:
    """One ``mpirun``, whose script runs some jobs. Each job gets the ranks that have survived the earlier ones."""

    jobs: tuple
    ranks: int = 2
    per_host: int = 1
    network: str = "shared memory"
    limits: dict = field(default_factory=dict)


def features(launch, job):
    """Return the options of a job that the series has to cover with deaths, in words."""
    options, flows = job.options, [flow for program in job.programs for flow in program.flows]
    flags = {
        "a snapshot after each epoch": job.pace == "always",
        "snapshots on disk": options.get("snapshots") == "disk",
        "checkpoints": "checkpoint" in options,
        "lookahead": options.get("lookahead"),
        "delays": any(flow.delay for flow in flows),
        "replicated state": any(flow.get == "update" for flow in flows),
        "results='main'": options.get("results") == "main",
        "a shutdown": job.shutdowns,
        "retries": job.errors,
        "spare ranks": job.programs[0].tasks < launch.ranks,
        "late survivors": job.failures.late,
        "a kill at any instruction": job.failures.alarms,
        f"backups={options.get('backups', 0)}": True,
        f"over {launch.network}": True,
    }
    return {f"{job.kind}: {name}" for name, is_set in flags.items() if is_set}


def without_kills(seed, placements=2, programs=PROGRAMS_PER_SEED):
    """Return a launch for each placement of some programs. Every other launch is over TCP."""
    rng = random.Random(f"{seed} without kills")
    libraries = (list(values.OF_LIBRARIES)[seed // 6 % len(values.OF_LIBRARIES)],) if seed % 6 == 5 else ()
    jobs = []
    while programs:
        count = min(programs, rng.choice([1, 10, 30, 40]))
        tasks = rng.choice([1, 2, 3, 4, 4, 5, 5, 6, 7, 8, 11, 17] if count < 16 else [3, 4, 5, 6, 7, 9])
        scope = Scope(
            tasks, rng.choice([SHORT, MEDIUM, MEDIUM, LONG]), libraries=libraries, is_loop=rng.random() < 0.08
        )
        jobs.append(_job(rng, scope, [generator.draw(rng, scope, rng.randint(3, 9)) for _ in range(count)]))
        programs -= count
    launches = []
    for placement in range(placements):
        ranks, per_host = rng.choice([(2, 1), (2, 2), (3, 1), (3, 3), (4, 1), (4, 2), (4, 4), (5, 2), (6, 3)])
        network = rng.choice(["shared memory", "shared memory", "UCX"]) if placement % 2 else "TCP"
        if seed % 10 == 9 and placement == 1:
            ranks = per_host = 1
        placed = tuple(_placed(rng, job, rng.randrange(min(3, -(-ranks // per_host)))) for job in jobs)
        if ranks == 1:  # one process does not retry
            placed = tuple(replace(job, errors=()) for job in placed)
        launches.append(Launch(placed, ranks, per_host, network, _low_limits(rng, network)))
    return launches


def with_kills(seed, *, is_large=False):
    """Return a launch in whose jobs ranks die. A large one has 20 to 200 MiB on a rank, and the real limits."""
    rng = random.Random(f"{seed} with kills {is_large}")
    ranks, per_host = rng.choice([(3, 1), (4, 1), (4, 1), (4, 1), (5, 1), (5, 1), (6, 2)])
    network = rng.choice(["shared memory", "UCX"]) if seed % 2 else "TCP"
    jobs = [_doomed_job(rng, ranks, per_host, is_large)]
    left = ranks - len(jobs[0].failures.victims)
    while left >= 3 and per_host == 1 and not is_large and not jobs[-1].failures.may_lose_state:
        jobs.append(_doomed_job(rng, left, per_host, is_large))
        left -= len(jobs[-1].failures.victims)
    return Launch(tuple(jobs), ranks, per_host, network, {} if is_large else _low_limits(rng, network))


def with_files(seed):
    """Return a launch whose jobs write files. Their ranks and hosts die, or they are stopped or crash as a whole."""
    launch, rng = with_kills(seed), random.Random(f"{seed} with files")
    styles = [
        tuple(style for style in writes.STYLES if rng.random() < (0.15 if "shared" in style else 0.5))
        for _ in launch.jobs
    ]
    jobs = [replace(job, writes=some or ("rows",)) for job, some in zip(launch.jobs, styles, strict=True)]
    if seed % 3 == 0:
        options = jobs[0].options | {"checkpoint": "checkpoints", "checkpoint_every": rng.choice([3, 5])}
        interruption = rng.choice(["stop", "crash"]), rng.randrange(1, jobs[0].programs[0].epochs - 3)
        jobs = [replace(jobs[0], options=options, interruption=interruption, failures=Failures(), errors=())]
        launch = replace(launch, ranks=1, per_host=1) if seed % 2 else launch
    return replace(launch, jobs=tuple(jobs))


def _job(rng, scope, programs):
    """Return a job with all that its results depend on."""
    if scope.is_loop:
        return Job(tuple(programs), "run")
    enders = generator.some(rng, range(scope.tasks), scope.tasks) if rng.random() < 0.3 else []
    statuses = rng.choice([[0], [0], [0, 3, 7]])
    return Job(tuple(programs), seed=rng.randrange(100), shutdowns={task: rng.choice(statuses) for task in enders})


def _without_global_generators(program):
    return replace(program, habits=tuple(name for name in program.habits if name != "GlobalGenerators"))


def _placed(rng, job, backups):
    """Return a job with a placement, options and thresholds, none of which may change its results."""
    tasks, epochs = job.programs[0].tasks, len(timeline(job.programs))
    options, is_short = {"backups": backups}, len(job.programs) <= 10  # a snapshot has the state of all programs
    if rng.random() < 0.3:
        options |= {"checkpoint": "checkpoints", "checkpoint_every": max(rng.choice([2, 5]), epochs // 4)}
    share = rng.choice([0, 0.4, 0.75, 0.75])
    low = {name: rng.choice(choices) for name, choices in LOW_THRESHOLDS.items() if rng.random() < share}
    job = replace(job, options=options, thresholds=low, pace="always" if is_short and rng.random() < 0.4 else "cost")
    if job.kind == "run":
        return job

    errors = ((rng.randrange(tasks), rng.randrange(epochs)),) if rng.random() < 0.15 else ()
    rare = {
        "lookahead": rng.choice([1, 4, 16]),
        "results": "main",
        "lazy_backups": True,
        "random_streams": True,
        "balance": True,
        "weights": tuple(rng.randrange(10) for _ in range(tasks)),
    }
    options = options | {name: value for name, value in rare.items() if rng.random() < 0.3}
    if "random_streams" in options:  # each call gets a new seed
        job = replace(job, programs=tuple(map(_without_global_generators, job.programs)))
    if not any(rare["weights"]):  # the job would refuse them
        options.pop("weights", None)
    if backups == 1 and rng.random() < 0.1:
        options["placement"] = "dedicated"
    if job.pace == "always":
        options["protect_every"] = 1
    if errors:
        options["retries"] = 1
    places = rng.choice([(), tuple(range(tasks)), tuple(rng.randrange(60) for _ in range(tasks))])
    return replace(job, options=options, places=places, errors=errors, counts_commits=is_short and rng.random() < 0.15)


def _low_limits(rng, network):
    groups = LOW_MPI_LIMITS[network] + LOW_MPI_LIMITS["ob1"] * (network != "UCX")
    share = rng.choice([0, 0.5, 0.8])
    return {name: rng.choice(low) for group in groups if rng.random() < share for name, low in group.items()}


def _doomed_job(rng, ranks, per_host, is_large):
    """Return a job of one program, with its failures."""
    is_loop, has_long_transfers = rng.random() < 0.25, rng.random() < 0.4
    tasks = rng.choice([ranks - 1, ranks, ranks + 1, 2 * ranks, ranks if is_loop else 3 * ranks])
    if is_large:
        scope = Scope(tasks, (3, 3000, 150_000), 8 * generator.MOST_ITEMS, is_loop=is_loop)
    else:
        scope = Scope(
            tasks, rng.choice([MEDIUM, LONG] if has_long_transfers else [SHORT, MEDIUM, MEDIUM]), is_loop=is_loop
        )
    program = generator.draw(rng, scope, rng.randint(10, 12 if is_loop else 16))
    if has_long_transfers:
        program = generator.with_long_transfers(rng, program, scope)
    tables = _large_tables(rng, tasks, ranks) if is_large else [rng.choice([1, 700, 20_000]) for _ in range(tasks)]
    program = replace(program, tables=tuple(tables), returns_tables=program.returns_tables and sum(tables) < 400 * MIB)
    if is_large:
        protection = program.protection.replace("bytes", "arrays")
        program = replace(program, stride=rng.choice([4096, 5000]), protection=protection)

    job = _placed(rng, _job(rng, scope, [program]), rng.choice([1, 2]))
    if is_large:
        job = replace(job, thresholds={})
    if rng.random() < 0.2:
        on_disk = {"snapshots": "disk", "checkpoint": "checkpoints", "checkpoint_every": rng.choice([2, 5])}
        job = replace(job, options=job.options | on_disk)
    elif not is_loop and not is_large and rng.random() < 0.15:
        job = _with_small_state(job)
    return replace(job, failures=_failures(rng, job, ranks, per_host, has_long_transfers))


def _with_small_state(job):
    """Return a job in which all ranks have small state. By chance alone, that would hardly ever happen."""
    [program] = job.programs
    graphs = tuple(
        tuple(flow for flow in graph if not flow.delay and flow.get not in ("keep", "update"))
        for graph in program.graphs
    )
    program = replace(program, graphs=graphs, tables=(), width=3, protection="arrays", habits=(), sharers=())
    low = {name: value for name, value in job.thresholds.items() if not name.startswith(("SMALL", "LARGE_STATE"))}
    options = {name: value for name, value in job.options.items() if name not in ("lookahead", "protect_every")}
    return replace(job, programs=(program,), options=options, thresholds=low, pace="uneven", counts_commits=False)


def _large_tables(rng, tasks, ranks):
    """Give the first rank 20 to 200 MiB, and some others as much."""
    per_rank = -(-tasks // ranks)
    most = rng.choice([20, 25, 40, 80, 200]) * MIB // per_rank
    return [most if task < per_rank else rng.choice([1, 1000, MIB, most // 3, most]) for task in range(tasks)]


def _failures(rng, job, ranks, per_host, has_long_transfers):
    hosts, epochs = [str(rank // per_host) for rank in range(ranks)], job.programs[0].epochs
    backups = job.options["backups"]
    while True:
        drawn = faults.draw(rng, hosts, epochs, rng.choice([1, 1, 2, 2, 3]), hosts=per_host > 1)
        emptied, victims = _emptied_hosts(drawn, hosts)
        if emptied <= backups or rng.random() < (0.5 if "checkpoint" in job.options else 0.1):
            break
    if rng.random() < 0.2:  # all at the same moment
        drawn = [replace(one, epoch=drawn[0].epoch, phase="commit.received", nth=1) for one in drawn]
    if job.options.get("snapshots") == "disk":
        drawn = [replace(one, phase=rng.choice(DISK_POINTS)) if "replicate" in one.phase else one for one in drawn]

    # A rank may never reach a late or a rare point, so the first death comes where that is certain.
    first, alarms = replace(drawn[0], epoch=min(drawn[0].epoch, epochs - 6), nth=1), ()
    if has_long_transfers:
        first = replace(first, phase=rng.choice(IN_FLIGHT), nth=rng.choice([1, 2, 5]))
    if first.action == "kill" and rng.random() < 0.3:
        alarms, drawn = ((first.rank, first.epoch, round(rng.uniform(0.0001, 0.02), 4)),), drawn[1:]
    else:
        drawn = [first, *drawn[1:], replace(first, epoch=epochs - 2, phase="commit.received", nth=1)]

    late = tuple(
        (rank, (round(rng.uniform(0, 0.3), 2), round(rng.uniform(0, 0.3), 2), rng.choice([1, 3, 10, 10**9])))
        for rank in range(ranks)
        if rank not in victims and rng.random() < 0.25
    )
    return Failures("; ".join(map(str, drawn)), alarms, late, tuple(sorted(victims)), emptied > backups)


def _emptied_hosts(drawn, hosts):
    """Return how many hosts may lose all their ranks, and the ranks that may die."""
    victims = set()
    for fault in drawn:
        host = hosts[fault.rank] if fault.host is None else str(fault.host)
        victims |= {fault.rank} if fault.action == "kill" else {rank for rank, one in enumerate(hosts) if one == host}
    dead = Counter(hosts[rank] for rank in victims)
    return sum(count == hosts.count(host) for host, count in dead.items()), victims


def with_spares(seed):
    """Return a launch with idle ranks. A first death makes tasks move there, and a second one comes during the move."""
    rng = random.Random(f"{seed} with spares")
    ranks, per_host = rng.choice([(5, 1), (7, 1), (9, 1), (9, 1), (9, 1), (8, 2)])
    sizes = range(ranks, 4, -2) if per_host == 1 else [ranks]
    network = rng.choice(["shared memory", "UCX"]) if seed % 2 else "TCP"
    return Launch(tuple(_job_with_spares(rng, size, per_host) for size in sizes), ranks, per_host, network)


def _job_with_spares(rng, ranks, per_host):
    scope = Scope(rng.randint(3, ranks - 2 * per_host), rng.choice([SHORT, MEDIUM]))
    program = generator.draw(rng, scope, rng.randint(20, 26))
    job = _placed(rng, _job(rng, scope, [program]), backups=2)
    options = {name: value for name, value in job.options.items() if name != "weights"}
    if "lookahead" in options:
        options["lookahead"] = rng.choice([1, 4])  # longer strides would leave no time for a move
    job = replace(job, options=options, places=tuple(range(scope.tasks)), errors=(), moves_eagerly=True)
    return replace(job, failures=_deaths_in_a_move(rng, scope.tasks, ranks, per_host))


def _deaths_in_a_move(rng, tasks, ranks, per_host):
    """Kill the host of a task whose backup is busy. The move then takes two further generations."""
    first, epoch = rng.randrange(max(tasks - per_host, 1)), rng.randint(1, 3)
    emptied = [rank for rank in range(ranks) if rank // per_host == first // per_host]
    second = rng.choice([rank for rank in (*range(ranks), 0, tasks) if rank not in emptied])  # often root or target
    during = rng.choice(
        [
            {"phase": f"recovery.{rng.choice(PHASES['recovery'][3:])}", "nth": rng.choice([2, 3]), "epoch": epoch},
            {"phase": f"recovery.{rng.choice(PHASES['recovery'])}", "nth": rng.choice([2, 3]), "epoch": epoch},
            {"phase": rng.choice(["replicate", "commit"]), "epoch": epoch + rng.randint(3, 6), "or_later": True},
        ]
    )
    drawn = (
        faults.Fault(action="kill-host", rank=first, epoch=epoch),
        faults.Fault(action="kill", rank=second, **during),
    )
    return Failures("; ".join(map(str, drawn)), victims=tuple(sorted({*emptied, second})))
