#!/usr/bin/env bash
# Install Apptainer, and pack the Python, the packages and the MPI of a site of make-site.sh into an image. No registry
# is needed. The arguments: the directory of all sites, and the kind of site.
set -euo pipefail
home=$(realpath "$1") kind=$2
source "$(dirname "$0")/environments.sh"
conda_environment "$home/modules/apptainer" apptainer
root=$home/$kind/root python=$("$home/$kind/venv/bin/python" -c 'import sys; print(sys.base_prefix)')
library=$(cd "$home/$kind/venv" && echo lib/python3*)

rm -rf "$root"
mkdir -p "$root"/{bin,dev,etc,proc,sys,tmp,var/tmp,usr/local/{bin,lib},opt/mpi}
touch "$root"/etc/{passwd,group,hosts,resolv.conf}
cp --dereference /bin/{sh,env,sleep} "$root/bin"
cp --dereference "$home/$kind"/venv/bin/{python,etcd} "$root/usr/local/bin"
tar --create --directory "$python" --exclude site-packages --exclude test --exclude '*.a' --exclude '*.opt-?.pyc' "$library" |
    tar --extract --directory "$root/usr/local"
cp --archive --link "$home/$kind/venv/$library/site-packages" "$root/usr/local/$library"
cp --archive --link "$home/modules/$kind"/{etc,lib,share} "$root/opt/mpi"

# The libraries of the system that these need
{ ldd "$root"/bin/* "$root"/usr/local/bin/* "$root/usr/local/$library"/lib-dynload/*.so || true; } |
    grep -o '/[^ ]* (0x' | cut -d' ' -f1 | sort -u | xargs cp --parents --dereference --target-directory "$root"
cp --parents --dereference --target-directory "$root" /lib/*/lib{dl,pthread,rt,util,resolv}.so.?

mkdir -p "$root/.singularity.d/env"
echo 'export OPAL_PREFIX=/opt/mpi LD_LIBRARY_PATH=/opt/mpi/lib' >"$root/.singularity.d/env/90-environment.sh"
PATH=$home/modules/apptainer/bin:$PATH apptainer --quiet build --force --mksquashfs-args '-comp lz4' "$home/$kind/image.sif" "$root"
rm -rf "$root"
