#!/usr/bin/env bash
# Test with Debian unstable's Open MPI 6. It needs a newer glibc, so its packages are laid over /usr in a private mount
# namespace. The arguments: a directory for all of this, and what pytest gets. WHEEL names a wheel to test in place of the source.
set -euo pipefail
mkdir -p "$1"
home=$(realpath "$1")
shift

if [ -z "${IS_OVERLAID:-}" ]; then
    python -c 'import sys; sys.path.insert(0, "tests/cluster"); import lab; lab.prepare()'  # /usr becomes read-only
    if [ ! -L "$home/debian/root/usr/bin/mpicc" ]; then
        rm -rf "$home/debian"
        python buildsystem/unpack_open_mpi.py "$home/debian"
    fi
    IS_OVERLAID=1 exec unshare --mount "$0" "$home" "$@"
fi
[ -d "$home/env" ] || python -m venv "$home/env"
etcd=$(command -v etcd)
mount -t overlay overlay -o "lowerdir=$home/debian/root/usr:/usr" /usr
unset VIRTUAL_ENV MPICC PYTHONDONTWRITEBYTECODE
export PATH="$home/env/bin:/usr/bin:/usr/sbin" OMPI_CC=gcc
cp --remove-destination "$etcd" "$home/env/bin/etcd"  # the hosts of the lab may not see the original
mpirun --version | grep '(Open MPI) 6'

# A copy, because the extension is compiled in place, for another MPI than that of .venv.
mkdir -p "$home/source"
git ls-files -z --cached --others --exclude-standard | tar --null --files-from - --create | tar --extract -C "$home/source"
if [ -n "${WHEEL:-}" ]; then
    pip install --quiet "$WHEEL" pytest pytest-timeout hypothesis
    pip install --quiet --force-reinstall --no-deps "$WHEEL"
    rm -rf "$home/source/taskgraph"
    cd "$home/source"
else
    cd "$home/source"
    pip install --quiet 'setuptools>=77' wheel cython numpy mpi4py pytest pytest-timeout hypothesis
    if [ -n "$(find taskgraph/_native -name '*.p[xy][xd]' -newer "$home/env/bin/taskgraph" 2>&1)" ]; then
        pip install --quiet --no-build-isolation --editable .
    fi
fi
python -m pytest -W error "$@"
