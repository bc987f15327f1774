#!/bin/bash
#SBATCH --nodes=3 --ntasks-per-node=2 --time=12:00:00
#SBATCH --no-kill --requeue --open-mode=append
#SBATCH --signal=B:USR1@120
trap '' USR1
exec taskgraph run --requeue study.py "$@"
