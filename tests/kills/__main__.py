"""Kill ranks of random jobs, and compare the results with plain NumPy.

::

    python -m tests.kills --runs 400                tiny jobs with low thresholds; fails if a path is never taken
    python -m tests.kills --runs 40 --large         20 to 200 MiB on a rank, and the real thresholds
    python -m tests.kills --runs 1 --first 17       one seed again
"""

import argparse
import sys

from tests.kills import plans, series

ENOUGH_FOR_ALL_PATHS = 100


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.kills", description=__doc__.partition("\n")[0])
    parser.add_argument("--runs", type=int, default=400, help="number of jobs")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--large", action="store_true", help="use real sizes and thresholds")
    parser.add_argument("--jobs", type=int, default=2, help="how many jobs run at a time")
    options = parser.parse_args()

    drawn = [plans.draw(seed, is_large=options.large) for seed in range(options.first, options.first + options.runs)]
    outcomes = []
    for outcome in series.play_all(drawn, options.jobs):
        print(outcome, flush=True)
        if outcome.problem:
            print(outcome.problem, file=sys.stderr, flush=True)
        outcomes.append(outcome)

    counts = series.coverage(outcomes)
    for name, count in counts.items():
        print(f"{count:6}  {name}")
    wrong = [outcome.plan.seed for outcome in outcomes if outcome.problem]
    deaths, again = sum(one.deaths for one in outcomes), sum(one.was_launched_again for one in outcomes)
    hit = sum(one.deaths > 0 for one in outcomes)
    print(f"{len(outcomes)} runs, {deaths} deaths in {hit}, {again} second launches; not right: {wrong or 'none'}")
    misses_paths = not options.large and options.runs >= ENOUGH_FOR_ALL_PATHS and not all(counts.values())
    return 1 if wrong or misses_paths else 0


if __name__ == "__main__":
    sys.exit(main())
