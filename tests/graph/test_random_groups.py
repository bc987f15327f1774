"""Random graphs with groups of replicated state, on real ranks with spares, have the result of a plain loop."""

import random
from pathlib import Path

import pytest

RANDOM = Path(__file__).parents[1] / "programs" / "random_graph.py"


@pytest.mark.soak
def test_groups_whose_ranks_share_no_channel_compare_their_replicas(mpirun):
    done = mpirun.run(RANDOM, ranks=4, args=["--groups", "--seeds", 0, 1, "--lookaheads", 0, "--epochs", 12])
    assert done.status == 0 and done.stdout.count(" right") == 2, done


@pytest.mark.soak_except(2)
@pytest.mark.parametrize("seed", range(12))
def test_groups_and_spares_survive_kills_on_up_to_sixteen_ranks(mpirun, seed):
    rng = random.Random(seed)
    ranks = (16, 11, 6, 13)[seed % 4]
    kills = zip(rng.sample(range(ranks), 2), (rng.randrange(8), rng.randint(14, 20)), strict=True)
    options = {
        "BACKUPS": 1 if seed % 3 else 0,
        "RANKS_PER_HOST": rng.randint(3, 4) if seed % 3 else ranks,
        "PLACEMENT": "dedicated" if seed % 3 == 2 else "buddy",
        "PROTECT_EVERY": rng.choice([1, 3, "auto"]),
        # A spare never computes, but it takes part in commits.
        "FAULTS": "; ".join(f"kill rank={rank} epoch={epoch}+ phase=commit" for rank, epoch in kills),
    }
    env = {f"TASKGRAPH_{name}": str(value) for name, value in options.items()}
    arguments = ["--groups", "--seeds", seed, "--lookaheads", rng.choice([0, 0, 4])]
    done = mpirun.run(RANDOM, ranks=ranks, args=arguments, env=env, ulfm=True, timeout_s=180)
    assert done.status == 0 and done.stdout.endswith(" right\n"), done
    assert "2 failures survived" in done.stderr and "NOT PROTECTED" not in done.stderr, done
