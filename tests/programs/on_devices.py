"""Trains on a device, which may break.

Usage: on_devices.py [WHERE WHEN]. The device of the host or rank WHERE fails in step 5. WHEN is "once", or "for good":
then the file `broken` in the current directory keeps it broken. `tests/devices` has to be on the path.
"""

import os
import socket
import sys
import time
from pathlib import Path

import gpu
import torch

import taskgraph as tg


def main(where="", when=""):
    def is_here():
        return where in (socket.gethostname(), os.environ["RANK"])

    if is_here() and when == "for good" and Path("broken").exists():
        gpu.fail()
    torch.manual_seed(int(os.environ["RANK"]))
    weights = torch.zeros(2000, device=gpu.OWN)
    for step in tg.steps(12, max_lost_s=0.1):
        if step == 5 and is_here() and not Path("broken").exists():
            Path("broken").touch()
            gpu.fail()
        weights += torch.randn(2000, device=gpu.OWN).sin()
        gpu.average(weights)
        time.sleep(0.2)
    print("result", os.environ["RANK"], weights.sum().item().hex(), flush=True)
    torch.distributed.destroy_process_group()


main(*sys.argv[1:])
