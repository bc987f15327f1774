"""Become a daemon of Open MPI with SIGTERM blocked. This file runs as a program, without the package.

Slurm ends a job by SIGTERM to all its processes. A daemon would kill its ranks at once, before they have written a
checkpoint. It still ends with its launcher, and its ranks start with no signal blocked.
"""

import os
import signal
import sys

if __name__ == "__main__":
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    os.execvp(sys.argv[1], sys.argv[1:])
