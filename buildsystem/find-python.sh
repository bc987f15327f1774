#!/bin/sh
# Print the path of a Python for the virtual environment, or an error that names what is missing.
# $1: the only Python to try (optional).
set -u

suits='import sys; sys.exit(sys.version_info < (3, 11))'
# The first is that of .python-version: h5py, which the tests need, has no build for 3.15 yet.
candidates=${1:-python3.14 python3 python3.15 python3.13 python3.12 python3.11}
for candidate in $candidates; do
    if "$candidate" -c "$suits" 2>/dev/null; then
        python=$candidate
        break
    fi
done

fail() {
    printf 'make: %s\n' "$@" >&2
    exit 1
}

[ -n "${python:-}" ] || fail \
    "taskgraph needs Python 3.11 or newer; tried: $candidates" \
    "install one, or give its path: make PYTHON=/path/to/python3"
version=$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
"$python" -c 'import ensurepip, venv' 2>/dev/null || fail \
    "$python cannot create virtual environments: it has no venv or no ensurepip" \
    "on Debian and Ubuntu: apt-get install python$version-venv"
"$python" -c 'import os, sysconfig; os.stat(sysconfig.get_path("include") + "/Python.h")' 2>/dev/null || fail \
    "the headers of $python (Python.h) are missing; the extension modules need them" \
    "on Debian and Ubuntu: apt-get install python$version-dev"
command -v "${CC:-cc}" >/dev/null || command -v gcc >/dev/null || fail \
    "no C compiler was found" \
    "on Debian and Ubuntu: apt-get install gcc libc6-dev"
command -v "$python"
