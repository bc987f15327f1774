"""Make a failing launch as small as possible: try simpler ones, and keep each that fails in the same way."""

import time
from dataclasses import fields, replace

from tests.kills.program import STAGES, Flow, Program


def shrink(launch, fails, budget_s):
    """Return the simplest launch that was found within `budget_s` seconds, and for which `fails` is true."""
    until, tried = time.monotonic() + budget_s, [launch]
    while True:
        before = launch
        for simplify in SIMPLIFICATIONS:  # after a success, go on at the same place
            at = 0
            while at < len(candidates := [one for one in simplify(launch) if is_valid(one)]):
                if time.monotonic() > until:
                    return launch
                if candidates[at] not in tried and (tried.append(candidates[at]) or fails(candidates[at])):
                    launch, at = candidates[at], 0 if simplify in HALVINGS else at
                else:
                    at += 1
        if launch == before:
            return launch


def is_valid(launch):
    return all(job.programs and all(program.is_valid() for program in job.programs) for job in launch.jobs)


def shorter(items):
    """Yield a tuple without one of its halves, then without one of its quarters, and so on."""
    length = len(items)
    while length:
        length = -(-length // 2) if length > 1 else 1
        yield from (items[:at] + items[at + length :] for at in range(0, len(items), length))
        length *= length > 1


def fewer(mapping):
    yield from [{}] * bool(mapping)
    yield from map(dict, shorter(tuple(mapping.items())))


def defaults(data, names):
    """Yield a dataclass with each of some fields at its default."""
    for one in fields(data):
        if one.name in names and getattr(data, one.name) != one.default:
            yield replace(data, **{one.name: one.default})


def of_last_job(simplify):
    """Turn a simplification of a job into that of a launch."""
    return lambda launch: (replace(launch, jobs=(*launch.jobs[:-1], job)) for job in simplify(launch.jobs[-1]))


def of_programs(simplify):
    """Turn a simplification of a program into that of a launch."""

    def of_job(job):
        for at, program in enumerate(job.programs):
            for simpler in simplify(program):
                yield replace(job, programs=(*job.programs[:at], simpler, *job.programs[at + 1 :]))

    return of_last_job(of_job)


def fewer_jobs(launch):
    *earlier, last = launch.jobs
    if earlier:
        left = launch.ranks - sum(len(job.failures.victims) for job in earlier if job.failures)
        yield replace(launch, jobs=(last,), ranks=left)
    yield from (replace(launch, jobs=(*jobs, last)) for jobs in shorter(tuple(earlier)))


@of_last_job
def fewer_programs(job):
    return (replace(job, programs=programs) for programs in shorter(job.programs))


@of_last_job
def plainer_job(job):
    yield replace(job, options={"backups": job.options.get("backups", 0)}, thresholds={}, errors=(), shutdowns={})
    yield from defaults(job, ["failures", "errors", "counts_commits", "pace", "places"])
    yield replace(job, shutdowns={})
    if job.failures:
        yield from (replace(job, failures=one) for one in defaults(job.failures, ["late", "alarms"]))
        for faults in shorter(tuple(job.failures.faults.split("; "))):
            yield replace(job, failures=replace(job.failures, faults="; ".join(faults)))


@of_last_job
def fewer_settings(job):
    yield from (replace(job, thresholds=thresholds) for thresholds in fewer(job.thresholds))
    for name in job.options.keys() - {"backups"} - ({"retries"} if job.errors else set()):
        yield replace(job, options={other: value for other, value in job.options.items() if other != name})


def plainer_launch(launch):
    yield from (replace(launch, limits=limits) for limits in fewer(launch.limits))
    yield from defaults(launch, ["network"])
    if launch.ranks > 2 and not any(job.failures for job in launch.jobs):
        yield replace(launch, ranks=launch.ranks - 1, per_host=1)


def with_flows(program, change):
    """Return a program in which each flow is replaced by the list that `change` returns."""
    return replace(program, graphs=tuple(tuple(new for flow in one for new in change(flow)) for one in program.graphs))


@of_programs
def fewer_flows(program):
    for kind in dict.fromkeys(flow.kind for flow in program.flows):
        yield with_flows(program, lambda flow, kind=kind: [flow] * (flow.kind == kind))
    for kept in shorter(tuple(dict.fromkeys(program.flows))):
        yield with_flows(program, lambda flow, kept=kept: [flow] * (flow in kept))


@of_programs
def fewer_epochs(program):
    for schedule in filter(None, shorter(program.schedule)):
        used = sorted(set(schedule))
        yield replace(
            program, graphs=tuple(program.graphs[at] for at in used), schedule=tuple(map(used.index, schedule))
        )


@of_programs
def plainer_program(program):
    yield Program(program.tasks, program.graphs, program.schedule, sharers=program.sharers)
    yield Program(program.tasks, program.graphs, program.schedule, program.styles, sharers=program.sharers)
    yield from defaults(program, [one.name for one in fields(Program)[3:]])


@of_programs
def plainer_flows(program):
    for old in dict.fromkeys(program.flows):
        simpler = list(defaults(old, ["odd", "put", "get", "burst", "is_personal", "as_rows", "size"]))
        if not old.odd and old.op != "union":
            simpler += defaults(old, ["value", "op"] if old.value == Flow.value else ["value"])
        if old.put_at < STAGES - 1:
            simpler.append(replace(old, delay=0, get_at=STAGES - 1))
        for new in simpler:
            yield with_flows(program, lambda flow, old=old, new=new: [new if flow == old else flow])


HALVINGS = (fewer_jobs, fewer_programs, fewer_flows, fewer_epochs, fewer_settings)
SIMPLIFICATIONS = (
    fewer_jobs,
    fewer_programs,
    plainer_job,
    fewer_flows,
    plainer_program,
    fewer_settings,
    plainer_launch,
    fewer_epochs,
    plainer_flows,
)
