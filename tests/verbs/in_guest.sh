#!/usr/bin/env bash
# Run a command in User-Mode Linux, on the host n1 of three that share one RDMA device: in_guest.sh DIRECTORY COMMAND...
# The directory is that of buildsystem/build_verbs_guest.py. The guest has no way to the outside, and sees the files of
# this machine read-only. All hosts share /srv. This script is also the guest's first process.
set -euo pipefail

if [ $$ != 1 ]; then
    guest=$(realpath "$1") self=$(realpath "$0") work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    shift
    printf 'export PATH=%q; cd %q; command=(%s)\n' "$PATH:/usr/sbin" "$PWD" "${*@Q}" > "$work/command"
    cd "$guest"
    # Each system call of the guest switches between two of our processes, which is much faster on a single core.
    timeout --signal KILL 3600 unshare --net --pid --fork --kill-child --mount-proc setsid --fork --wait \
        taskset --cpu-list 0 env LD_LIBRARY_PATH=loader ./kernel mem=4G seccomp=on quiet root=/dev/root rootfstype=hostfs ro \
        uml_dir="$work" con=null con0=null,fd:1 init="$self" WORK="$work" GUEST="$guest" < /dev/null |
        tee "$work/console" || true
    grep --quiet '^the command has succeeded' "$work/console"
    exit
fi

source "$WORK/command"
export HOME=/srv TMPDIR=/var/tmp HYPOTHESIS_STORAGE_DIRECTORY=/var/tmp
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount --mkdir -t devpts devpts /dev/pts
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /srv
ln -s /proc/self/fd /dev/fd
ulimit -l unlimited -n 20000

modprobe --dirname "$GUEST/modules" --all veth rdma_rxe rdma_ucm
ip link add eth0 mtu 9000 type veth peer name switch mtu 9000
ip address add 10.79.0.1/24 dev eth0
for device in lo eth0 switch; do ip link set $device up; done
rdma link add mlx5_0 type rxe netdev eth0  # the name of the most common hardware

# mpirun takes a host for its own if an interface has that address. These are local, but belong to no interface.
ip route add local 10.79.1.0/24 dev lo
{ echo 127.0.0.1 localhost; for n in 1 2 3; do echo 10.79.1.$n n$n; done; } > /run/hosts
mount --bind /run/hosts /etc/hosts

become() {
    hostname "$1"
    cp /proc/sys/kernel/random/uuid "/run/$1.boot_id"
    mount --bind "/run/$1.boot_id" /proc/sys/kernel/random/boot_id
    mount --mkdir -t tmpfs tmpfs /dev/shm
    mount -t tmpfs tmpfs /var/tmp
}
export -f become

# n1 is the guest itself, so that it can enter the others. /run/HOST.pid is a process of each.
for host in n2 n3; do
    unshare --uts --ipc --pid --fork --mount-proc bash -ec 'become $0; touch /run/$0.up; sleep infinity & wait' $host &
    timeout 60 bash -c "until [ -e /run/$host.up ]; do sleep 0.1; done"
    pgrep --parent $! > /run/$host.pid
done
become n1
printf '%s\n' '#!/bin/sh' 'host=$1; shift' \
    'exec nsenter --target $(cat /run/$host.pid) --uts --ipc --mount --pid --wd sh -c "$*"' > /run/enter
chmod +x /run/enter
export PRTE_MCA_plm_ssh_agent=/run/enter PRTE_MCA_plm_ssh_no_tree_spawn=1

"${command[@]}" < /dev/null 2>&1 | cat && echo 'the command has succeeded'
python3 -c 'import ctypes; ctypes.CDLL(None).reboot(0x4321FEDC)'  # LINUX_REBOOT_CMD_POWER_OFF
