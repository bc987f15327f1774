"""Run random programs as real jobs, kill their ranks, and compare the results with plain NumPy.

::

    python -m tests.kills --programs 2000         without failures, each on several placements
    python -m tests.kills --kills 400             with kills; fails if a path of the engine is never taken
    python -m tests.kills --kills 40 --large      20 to 200 MiB on a rank, and the real limits
    python -m tests.kills --kills 60 --races      beside a thread that imports modules and creates loggers
    python -m tests.kills --spares 200            with kills while tasks move to idle ranks
    python -m tests.kills --files 200             with files, and kills, stops and crashes
    python -m tests.kills --kills 1 --first 17    one seed again
    python -m tests.kills --repeat FILE           a failing launch that the series has shrunk and saved
    python -m tests.kills --script 17 > drawn.py  one program as an ordinary script, for any launcher
"""

import argparse
import itertools
import runpy
import sys
import time
from dataclasses import replace
from pathlib import Path

from tests.kills import plans, series, shrink
from tests.kills.program import source

ENOUGH_FOR_ALL_PATHS = 200
IMPORTS = "from tests.kills.plans import Failures, Job, Launch\nfrom tests.kills.program import Flow, Program\n"


def parse():
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("python -m tests.kills", description=__doc__, formatter_class=formatter)
    add = parser.add_argument
    add("--programs", type=int, default=0, help="the number of programs without failures")
    add("--placements", type=int, default=2, help="on how many placements each of them runs")
    add("--kills", type=int, default=0, help="the least number of programs with kills")
    add("--large", action="store_true", help="give these real sizes and limits")
    add("--races", action="store_true", help="give each rank a busy thread, and switch threads often")
    add("--spares", type=int, default=0, help="the least number of programs with kills during moves")
    add("--files", type=int, default=0, help="the least number of programs that write files")
    add("--first", type=int, default=0, help="the first seed")
    add("--jobs", type=int, default=2, help="how many launches run at a time")
    add("--limit", type=float, default=series.LIMIT_S, help="seconds after which a job counts as hung")
    add("--shrink", type=float, default=600, help="seconds for shrinking each failure")
    add("--keep-going", action="store_true", help="do not stop at the first failure")
    add("--into", type=Path, default=Path("build/kills"), help="the directory for failing launches")
    add("--repeat", metavar="FILE", help="run a launch that was saved there")
    add("--times", type=int, default=3, help="how often a launch is tried when it is shrunk or repeated")
    add("--script", type=int, metavar="SEED", help="print a script")
    options = parser.parse_args()
    if (
        not (options.programs or options.kills or options.spares or options.files or options.repeat)
        and options.script is None
    ):
        parser.error("pass --programs, --kills, --spares, --files, --repeat or --script")
    return options


def drawn(options):
    """Return the launches that the options ask for, by name."""
    launches = {}
    for seed, done in enumerate(range(0, options.programs, plans.PROGRAMS_PER_SEED), options.first):
        count = min(plans.PROGRAMS_PER_SEED, options.programs - done)
        for number, launch in enumerate(plans.without_kills(seed, options.placements, count)):
            launches[f"programs-{seed}-{number}"] = launch
    seeds, missing = itertools.count(options.first), options.kills
    while missing > 0:
        launch = plans.with_kills(seed := next(seeds), is_large=options.large)
        launches[f"{'large' if options.large else 'kills'}-{seed}"], missing = launch, missing - len(launch.jobs)
    seeds, missing = itertools.count(options.first), options.spares
    while missing > 0:
        launch = plans.with_spares(seed := next(seeds))
        launches[f"spares-{seed}"], missing = launch, missing - len(launch.jobs)
    seeds, missing = itertools.count(options.first), options.files
    while missing > 0:
        launch = plans.with_files(seed := next(seeds))
        launches[f"files-{seed}"], missing = launch, missing - len(launch.jobs)
    if options.races:
        return {name: replace(one, limits=one.limits | {"RACES": 1}) for name, one in launches.items()}
    return launches


def script(seed):
    """Return a script that runs one drawn graph, with none of the options that a launch would add."""
    jobs = (job for other in itertools.count(seed << 16) for job in plans.with_kills(other).jobs if job.kind == "graph")
    job = next(jobs)
    job = plans.Job(job.programs, seed=job.seed, shutdowns=dict.fromkeys(job.shutdowns, 0))
    path = f"import sys\n\nsys.path.append({str(series.ROOT)!r})\n\n"
    return f"{path}from tests.kills.as_graph import main\n{IMPORTS}\nmain({source(job)})"


def report(name, outcome, options):
    """Shrink a failing launch, save it, and say how to repeat it."""

    def fails(launch):
        nonlocal outcome
        for _ in range(options.times if any(job.failures for job in launch.jobs) else 1):  # a death makes races
            if (new := series.play(launch, options.limit)).problem == outcome.problem:
                outcome = new
                return True
        return False

    launch = replace(outcome.launch, jobs=outcome.launch.jobs[: outcome.job + 1])
    if options.shrink and outcome.suspects:
        job = launch.jobs[-1]
        alone = replace(launch, jobs=(replace(job, programs=(job.programs[outcome.suspects[0]],)),))
        launch = alone if fails(alone) else launch
    launch = shrink.shrink(launch, fails, options.shrink)
    options.into.mkdir(parents=True, exist_ok=True)
    path = options.into / f"{name}.py"
    path.write_text(f"{IMPORTS}\nLAUNCH = {source(launch)}\n")
    path.with_suffix(".log").write_text(outcome.details)
    if options.shrink:
        print(f"{outcome.details}\n{source(launch)}")
    print(f"{name} {outcome.problem}. To repeat it: python -m tests.kills --repeat {path}", flush=True)


def main():
    options, started = parse(), time.monotonic()
    if options.script is not None:
        print(script(options.script))
        return 0
    launches = drawn(options)
    if options.repeat:
        launch = runpy.run_path(options.repeat)["LAUNCH"]
        launches = {f"{Path(options.repeat).stem}-again{number}": launch for number in range(options.times)}

    outcomes = {}
    for name, outcome in zip(launches, series.play_all(launches.values(), options.jobs, options.limit), strict=True):
        print(f"{name}: {outcome}", flush=True)
        outcomes[name] = outcome
        if outcome.problem:  # at once, since a long series may be interrupted
            options.into.mkdir(parents=True, exist_ok=True)
            (options.into / f"{name}.log").write_text(outcome.details)
        if outcome.problem and not options.keep_going:
            break
    seconds, wrong = time.monotonic() - started, [name for name, outcome in outcomes.items() if outcome.problem]
    for name in wrong:
        report(name, outcomes[name], options)

    must_cover = options.kills >= ENOUGH_FOR_ALL_PATHS and not options.large and len(outcomes) == len(launches)
    counts = series.coverage(outcomes.values()) if must_cover else {}
    for name, count in counts.items():
        print(f"{count:6}  {name}")
    if must_cover:
        print("These cover the same, for SEEDS in test_random_kills.py:", *series.few_that_cover(outcomes))
    if moves := sum(outcome.moves for outcome in outcomes.values()):
        print(f"tasks have moved in {moves} jobs")
    if refusals := sum(outcome.refusals for outcome in outcomes.values()):
        print(f"{refusals} jobs have refused a file that all their tasks write")
    deaths = [count for outcome in outcomes.values() for count in outcome.deaths]
    relaunches = sum(outcome.relaunches for outcome in outcomes.values())
    print(
        f"{len(outcomes)} launches in {seconds:.0f} s. {len(deaths)} jobs were right: {sum(map(bool, deaths))} "
        f"survived {sum(deaths)} deaths, and {relaunches} needed a relaunch. Not right: {', '.join(wrong) or 'none'}"
    )
    return 1 if wrong or not all(counts.values()) else 0


if __name__ == "__main__":
    sys.exit(main())
