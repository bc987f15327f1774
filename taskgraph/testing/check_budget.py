"""Fit the number of steps of ``taskgraph check`` to a time budget. This module does no I/O.

A check with k steps runs the program for 2k steps, and then resumes it for k. If the two runs differ, a second resume
distinguishes lost state from a program that is not deterministic. The program's speed is unknown until the first run
has finished a step. So that run starts with the planned number of steps, and is restarted with fewer if they do not
fit.
"""

from __future__ import annotations

from collections.abc import Sequence

_RESERVE = 1.1
"""A safety factor for the checkpoint, and for steps that take longer than those so far."""
_PATIENCE = 0.1
"""The first step often compiles or fills caches. It is taken as typical only after this fraction of the budget."""


def fitting_steps(planned: int, begun_s: Sequence[float], now_s: float, left_s: float) -> int:
    """Return the number of steps for the check: `planned` to continue, fewer to start again, or 0 to give up.

    Parameters
    ----------
    begun_s
        The time at which each step of the first run began, in seconds since its launch.
    now_s
        The current time, in seconds since that launch.
    left_s
        The remaining budget, in seconds.
    """
    finished = len(begun_s) - 1
    if finished < 0 or (finished < 2 and now_s < _PATIENCE * (now_s + left_s)):
        return planned
    if not finished:  # the running step gives only a lower bound, which can rule a check out but cannot size it
        return planned if 2 * (now_s - begun_s[0]) + begun_s[0] <= left_s else 0
    step_s = (begun_s[-1] - begun_s[1]) / (finished - 1) if finished > 1 else begun_s[1] - begun_s[0]
    start_s = max(begun_s[1] - step_s, begun_s[0])
    done_s = finished * step_s + min(now_s - begun_s[-1], step_s)
    if start_s + 3 * planned * step_s - done_s <= left_s:
        return planned

    def fits(launches: int, steps: int) -> bool:
        return _RESERVE * (launches * start_s + steps * step_s) <= left_s

    with_second_resume = max((steps for steps in range(1, planned) if fits(3, 4 * steps)), default=0)
    return with_second_resume or int(planned > 1 and fits(2, 3))
