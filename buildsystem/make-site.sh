#!/usr/bin/env bash
# Imitate the modules of a site, and install taskgraph there as the README says. The arguments: a directory for all
# sites, and the kind of site. The file KIND/login.sh then loads the modules, and activates the user's environment.
set -euo pipefail
mkdir -p "$1/$2"
home=$(realpath "$1") kind=$2
site=$home/$kind modules=$home/modules
source "$(dirname "$0")/environments.sh"

# The module of a directory sets the usual variables.
module() {
    echo "export PATH=$1/bin:\$PATH LD_LIBRARY_PATH=$1/lib"
}

conda_module() {
    conda_environment "$modules/$1" "$2"
    module "$modules/$1"
    echo "export OMPI_CC=gcc MPICH_CC=gcc"  # conda-forge names a compiler of its own
}

pip_module() {
    [ -e "$modules/$1" ] || pip install --quiet --no-compile --ignore-installed --no-warn-script-location "${@:2}" >&2
}

# There is no mpirun and no mpicc. The compiler cc knows where MPI is, and has no option -show.
cray_module() {
    local mpich=$modules/mpich bin=$modules/cray/bin
    conda_environment "$mpich" mpich
    mkdir -p "$bin"
    printf '#!/bin/sh\nexec gcc "$@" -I%s/include -L%s/lib -Wl,-rpath,%s/lib -lmpi\n' "$mpich"{,,} >"$bin/cc"
    chmod +x "$bin/cc"
    echo "export PATH=$bin:\$PATH"
}

install='pip install --quiet .'
{
    echo 'export PATH=/usr/bin:/bin'
    case $kind in
        open-mpi-4)  # mpi4py is a module too
            conda_module open-mpi-4 openmpi=4.1
            pip_module mpi4py --target "$modules/mpi4py" 'mpi4py==4.1.*'
            echo "export PYTHONPATH=$modules/mpi4py" ;;
        open-mpi-5) conda_module open-mpi-5 openmpi=5 ;;
        mpich) conda_module mpich mpich ;;
        intel-mpi)
            pip_module intel-mpi --prefix "$modules/intel-mpi" impi-devel
            module "$modules/intel-mpi"
            echo "export I_MPI_ROOT=$modules/intel-mpi" ;;
        srun)
            cray_module
            install='MPICC="cc -shared" pip install --quiet --no-binary mpi4py .' ;;
        *) fail "there is no site '$kind': choose open-mpi-4, open-mpi-5, mpich, intel-mpi or srun" ;;
    esac
    echo "source $site/venv/bin/activate"
} >"$site/login.sh"

# The etcd of the tests stands in for a release that the user has copied to the site.
if [ ! -e "$home/etcd/SHA256SUMS" ]; then
    mkdir -p "$home/etcd"
    tar --create --dereference --file "$home/etcd/etcd.tar" --directory "$(dirname "$(command -v etcd)")" etcd
    (cd "$home/etcd" && sha256sum etcd.tar >SHA256SUMS)
fi

copy_source
cd "$home/source"
native=$(git -C "$OLDPWD" ls-files -z pyproject.toml setup.py buildsystem/{backend,mpi}.py taskgraph/_native | xargs -0 cat | sha256sum)
recipe="$native $(sha256sum <"$site/login.sh")"
if [ "$recipe" != "$(cat "$site/recipe" 2>/dev/null)" ]; then
    python -m venv --clear "$site/venv"
    rm -rf build
    # The sites of one day share what Cython has made. By its time, that is older than the NumPy of each new build.
    mapfile -t translated < <(find taskgraph/_native -name '*.pyx' | sed 's/pyx$/c/')
    if [ "$native $(date -I)" = "$(cat "$home/translated" 2>/dev/null)" ]; then
        touch --no-create --date '1 hour' taskgraph/_native/*.c "${translated[@]}"
    else
        rm -f taskgraph/_native/*.c "${translated[@]}"
    fi
    CFLAGS=${CFLAGS--O0} bash -ec "source $site/login.sh; set -x; $install; taskgraph get-etcd --from $home/etcd/etcd.tar"
    echo "$recipe" >"$site/recipe"
    echo "$native $(date -I)" >"$home/translated"
else  # nothing needs to be compiled again
    packages=$(echo "$site"/venv/lib/python*/site-packages)
    find "$packages/taskgraph" -name '*.py' -delete
    find taskgraph -name '*.py' -exec cp --parents --preserve=timestamps --target-directory "$packages" {} +
    "$site/venv/bin/python" -m compileall -q "$packages/taskgraph"
fi
