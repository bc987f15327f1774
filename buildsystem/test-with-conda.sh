#!/usr/bin/env bash
# Test tg.steps with the compiled libraries of conda-forge. The arguments: a directory for all of this, the tests, and packages.
set -euo pipefail
mkdir -p "$1"
home=$(realpath "$1")
read -ra tests <<< "$2"
shift 2
[ -d "$home/env" ] || micromamba create --yes --prefix "$home/env" --channel conda-forge \
    "$@" mpi4py numpy cython pip setuptools wheel

# A copy, because the extension is compiled in place, for another MPI than that of .venv.
mkdir -p "$home/source"
git ls-files -z --cached --others --exclude-standard | tar --null --files-from - --create | tar --extract -C "$home/source"
cd "$home/source"
unset VIRTUAL_ENV MPICC
export PATH="$home/env/bin:$PATH" MPICH_CC=gcc OMPI_CC=gcc CC=gcc
pip install --quiet 'setuptools>=77'  # an old package may have brought an older one
pip install --quiet --no-build-isolation --editable . pytest pytest-timeout hypothesis tqdm
python -m pytest -m '' "${tests[@]}"
