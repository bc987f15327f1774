# shellcheck shell=bash
# Functions for the scripts that build and test with several Pythons. $home is their directory.

PYTHONS=${PYTHONS:-3.11 3.12 3.13 3.14 3.15}
export PIP_DISABLE_PIP_VERSION_CHECK=1
unset VIRTUAL_ENV MPICC PYTHONPATH PYTHONDONTWRITEBYTECODE

fail() {
    echo "error: $*" >&2
    exit 1
}

# Make the environment $1 with packages of conda-forge, unless it is there.
conda_environment() {
    [ -e "$1/.complete" ] && return
    command -v micromamba >/dev/null || fail "micromamba is not on PATH, and is needed for ${*:2}: see https://mamba.readthedocs.io"
    micromamba create --quiet --yes --override-channels --channel conda-forge --prefix "$@" >&2 && touch "$1/.complete"
}

# Make the virtual environment $2 for the Python of version $1: the one on PATH, else that of conda-forge.
virtual_environment() {
    local python=python$1
    [ -x "$2/bin/pip" ] && return
    if ! "$python" -c 'import ensurepip, os, sysconfig; os.stat(sysconfig.get_path("include") + "/Python.h")' 2>/dev/null; then
        conda_environment "$home/python$1" "python=$1"
        python=$home/python$1/bin/python
    fi
    "$python" -m venv "$2"
}

# Copy the checkout to $home/source. What Cython has made there stays, and serves each Python.
copy_source() {
    mkdir -p "$home/source"
    git ls-files -z --cached --others --exclude-standard | sort -z >"$home/files.new"
    if [ -e "$home/files" ]; then
        comm -z -23 "$home/files" "$home/files.new" | (cd "$home/source" && xargs -0 rm -f)
    fi
    mv "$home/files.new" "$home/files"
    tar --null --files-from "$home/files" --ignore-failed-read --create | tar --extract -C "$home/source"
}

# Install what the build needs into the virtual environment $1, and further packages.
install_build_tools() {
    "$1/bin/python" -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["build-system"]["requires"], sep="\n")' |
        "$1/bin/pip" install --quiet --no-compile --requirement /dev/stdin "${@:2}"
    # The C that Cython makes fits only the NumPy whose declarations it has read, and each Python gets another one.
    local numpy
    numpy=$("$1/bin/python" -c 'import numpy; print(numpy.__version__)')
    [ "$numpy" = "$(cat "$home/numpy" 2>/dev/null)" ] ||
        find "$home/source/taskgraph/_native" -regex '.*/\(journal\|ucx\|verbs\)' -prune -o -name '*.c' -exec rm {} +
    echo "$numpy" >"$home/numpy"
}
