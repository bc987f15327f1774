"""The results of ``examples/study.py``, by a plain NumPy program that shares no code with it."""

import numpy as np

SIZE, RATES = 14, (0.2, 0.5)  # the strips are of unequal size
ARGUMENTS = ("--size", SIZE, "--spin-up", 100, "--steps", 200, "--rates", *RATES)


def after_100_steps(u, harvest):
    capacity = 1 + np.sin(np.linspace(0, 2 * np.pi, SIZE, endpoint=False)).reshape(-1, 1) / 2
    for _ in range(100):
        inflow = sum(np.roll(u, shift, axis) - u for shift in (1, -1) for axis in (0, 1))
        u = u + 0.05 * (2 * inflow + (1 - harvest) * u - u**2 / capacity)
    return u


def plain_study():
    """Return the frames by their paths, and the rows of the summary."""
    settled = after_100_steps(np.random.default_rng(0).uniform(0, 0.2, (SIZE, SIZE)), 0)
    frames, rows = {"spin-up/000100.npy": settled}, []
    for rate in RATES:
        u, harvest = settled, np.full(SIZE, rate)
        harvest[: SIZE // 4] = 0
        for step in (100, 200):
            frames[f"harvest-{rate}/000{step}.npy"] = u = after_100_steps(u, harvest)
        rows.append([rate, u.mean(), (harvest * u).mean()])
    return frames, rows


def assert_results_are_right(results):
    frames, rows = plain_study()
    assert {str(path.relative_to(results)) for path in results.glob("*/*")} == set(frames)
    for name, frame in frames.items():
        np.testing.assert_allclose(np.load(results / name), frame, rtol=1e-12)
    np.testing.assert_allclose(np.loadtxt(results / "summary.csv", delimiter=",", skiprows=1), rows, atol=1e-6)
