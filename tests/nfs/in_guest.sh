#!/usr/bin/env bash
# Run a command in User-Mode Linux, whose kernel has NFS: in_guest.sh DIRECTORY COMMAND...
# The directory is that of buildsystem/with_packages.py. The guest has no network device, sees the files of this machine
# read-only, and has an empty disk at /srv. This script is also its first process.
set -euo pipefail

if [ $$ != 1 ]; then
    work=$(realpath "$1")
    shift
    printf 'export PATH=%q; cd %q; command=(%s)\n' "$PATH:/usr/sbin" "$PWD" "${*@Q}" > "$work/command"
    rm -f "$work/disk"
    truncate --size 2G "$work/disk"
    mkfs.ext4 -q "$work/disk"
    # Each system call of the guest switches between two of our processes, which is much faster on a single core.
    timeout 3600 unshare --net --pid --fork --kill-child --mount-proc setsid --fork --wait taskset --cpu-list 0 \
        linux.uml mem=4G seccomp=on quiet rootfstype=hostfs ro ubd0="$work/disk" uml_dir="$work" \
        con=null con0=null,fd:1 init="$(realpath "$0")" WORK="$work" | tee "$work/console" || true
    exec grep --quiet '^the command has succeeded' "$work/console"
fi

source "$WORK/command"
export HOME=/var/tmp TMPDIR=/var/tmp HYPOTHESIS_STORAGE_DIRECTORY=/var/tmp
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount --mkdir -t devpts devpts /dev/pts
ln -s /proc/self/fd /dev/fd
for place in /run /dev/shm /var/tmp /var/lib /sys/fs/cgroup; do
    mount --mkdir -t tmpfs tmpfs $place
done
mount --mkdir -t cgroup -o freezer cgroup /sys/fs/cgroup/freezer
mount /dev/ubda /srv

cp -a /etc /run/etc
cp -rn "$WORK/root/etc" /run || true
mount --bind /run/etc /etc
echo '_rpc:x:199:199::/:/bin/false' >> /etc/passwd

mkdir /run/lib
cp -r /usr/lib/uml/modules /run/lib
depmod --basedir /run
modprobe --dirname /run --all nfsd nfsv3 nfsv4 veth bridge
# They would spare the clients their stale caches, but few sites have a kernel with them.
echo 0 > /sys/module/nfsv4/parameters/directory_delegations || true

"${command[@]}" && echo 'the command has succeeded'
python -c 'import ctypes; ctypes.CDLL(None).reboot(0x4321FEDC)'  # LINUX_REBOOT_CMD_POWER_OFF
