"""Faults and observations that only tests need. A program installs them before its job starts."""

import time

from taskgraph.core.rank.control import RankControl


def be_late(deaf_s, serving_s, most_messages=10**9):
    """Hold this rank between two generations, as if it heard of each decision late.

    The messages of the old generation pile up until the other ranks have adopted the decision, and for `deaf_s` seconds
    more. Then the rank receives them for `serving_s` seconds, before it goes on.
    """
    next_decision = RankControl.next_decision

    def late(self, after, serve):
        decided = next_decision(self, after, lambda: False)
        time.sleep(deaf_s)
        until, served = time.monotonic() + serving_s, 0
        while time.monotonic() < until and served < most_messages:
            if serve():
                served += 1
            else:
                time.sleep(0.0005)
        return decided

    RankControl.next_decision = late
