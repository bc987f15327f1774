#!/usr/bin/env bash
# Test tg.steps on MPICH, with the compiled libraries of conda-forge. The argument is a directory for all of this.
set -euo pipefail
mkdir -p "$1"
home=$(realpath "$1")
[ -d "$home/env" ] || micromamba create --yes --prefix "$home/env" --channel conda-forge \
    python=3.12 mpich mpi4py petsc4py mpi4py-fft 'h5py=*=mpi_mpich*' numpy cython pip setuptools wheel

# A copy, because the extension is compiled in place, for another MPI than that of .venv.
mkdir -p "$home/source"
git ls-files -z --cached --others --exclude-standard | tar --null --files-from - --create | tar --extract -C "$home/source"
cd "$home/source"
unset VIRTUAL_ENV MPICC
export PATH="$home/env/bin:$PATH" MPICH_CC=gcc CC=gcc
pip install --quiet --no-build-isolation --editable . pytest pytest-timeout hypothesis
python -m pytest -m '' tests/loop/steps
