"""A Slurm cluster on this machine, for tests: real daemons, each host with its own namespaces.

A host has its own processes, network, name, ``/dev/shm``, ``/run`` and ``/tmp``; the file system is shared otherwise.
Hosts meet on a bridge in a network namespace of its own, so that nothing of this machine's network is touched. The head
runs slurmctld and is where jobs are submitted; ``n1``, ``n2``, ... run slurmd. A lab may also do without Slurm.

With Slurm it resembles a real site. Jobs and commands run as an ordinary user who exists only on these hosts, ``/proc``
hides the processes of others, tasks have cgroups, and each job has its own ``/tmp`` and ``/dev/shm``. From Slurm 23.02
on, the controller also limits the rate of the user's requests, and `KillWait` has its usual value.

Needs root, on Debian or Ubuntu. As a program, ``python lab.py shell [HOSTS]`` gives a shell on the head.
"""

from __future__ import annotations

import compileall
import ctypes
import fcntl
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

PACKAGES = {
    "slurmctld": "slurmctld",
    "slurmd": "slurmd",
    "sbatch": "slurm-client",
    "munged": "munge",
    "ip": "iproute2",
    "dropbear": "dropbear-bin",
    "ssh": "openssh-client",
    "nsenter": "util-linux",
}
ROOT = Path(__file__).resolve().parent.parent.parent
HEAD = "head"
NAMELESS = "n3"
"""Only Slurm knows the address of this host."""
_FREEZER = Path("/sys/fs/cgroup/freezer")
_MEMORY = Path("/sys/fs/cgroup/memory")
_NET, _NET_WITHOUT_SLURM = "10.77.0", "10.78.0"
_SBIN = "/usr/local/sbin:/usr/sbin:/sbin"
_UP_S = 60.0
_CLONE_NEWNS, _NS_GET_MNTNS_ID = 0x20000, 0x8008B705
_MOST_WITH_ARP = 10
"""All namespaces share one table of neighbors, which learns at most 1024. More hosts are told of each other."""
_OWN = ("ps", "munged", "slurmd", "slurmctld", "dropbear")
USER, _UID = "labuser", 4711
_REPLACED = (Path("/tmp"), Path("/root"))
"""Each host has empty ones, apart from what the tests need of them."""


def prepare() -> None:
    """Install what is missing."""
    missing = [package for program, package in PACKAGES.items() if shutil.which(program, path=_path()) is None]
    missing += [] if any(Path("/usr/lib").glob("*/pmix2/lib/libpmix.so")) else ["libpmix-dev"]  # for srun --mpi=pmix
    if missing:
        subprocess.run(["apt-get", "update", "-q"], check=False)
        install = ["apt-get", "install", "-q", "-y", "--no-install-recommends", *missing]
        subprocess.run(install, check=True, env={**os.environ, "DEBIAN_FRONTEND": "noninteractive"})


def _path() -> str:
    return f"{Path(sys.executable).parent}:{os.environ.get('PATH', os.defpath)}:{_SBIN}"


def _run(*command: object) -> None:
    subprocess.run(list(map(str, command)), check=True, timeout=_UP_S, stdout=subprocess.DEVNULL)


class Lab:
    """The cluster. As a context manager it takes down what it has set up.

    Parameters
    ----------
    hosts
        How many compute nodes.
    cpus
        Slots that each claims to have.
    slurmd_timeout_s
        After so many seconds Slurm gives a silent node up.
    has_slurm
        Without Slurm, jobs are launched by `serve_ssh`, as root.
    has_private_tmp
        Whether jobs get their own ``/tmp`` and ``/dev/shm``, unless that would hide the checkout from them.
    hidepid
        The option of ``/proc``.
    settings
        Lines of ``slurm.conf`` to replace.
    """

    def __init__(
        self,
        hosts: int = 3,
        *,
        cpus: int = 4,
        slurmd_timeout_s: int = 30,
        has_slurm: bool = True,
        has_private_tmp: bool = True,
        hidepid: int = 2,
        settings: Sequence[str] = (),
    ) -> None:
        self.names = tuple(f"n{number}" for number in range(1, hosts + 1))
        self.directory = Path(tempfile.mkdtemp(prefix="cluster-", dir="/var/tmp"))
        self._has_private_tmp = has_private_tmp and not any(
            path.is_relative_to("/tmp") for path in _shared_with_hosts()
        )
        self._hidepid, self._settings = hidepid, settings
        self._cpus = cpus
        self._timeout_s = slurmd_timeout_s
        self._prefix = f"tg{os.getpid()}"
        self._outer: dict[str, subprocess.Popen[bytes]] = {}
        self._inits: dict[str, int] = {}
        self._has_slurm = has_slurm
        self._cgroup = _make_cgroup(_FREEZER) if has_slurm else None
        self.memory = _make_cgroup(_MEMORY) if self._cgroup else None
        """Has a memory cgroup for each host, named after it. None: this machine does not allow that."""

    def __enter__(self) -> Lab:
        try:
            self._write_config()
            _run("ip", "netns", "add", self._netns("switch"))
            self._switch("link", "add", "br0", "type", "bridge", "forward_delay", "0")
            self._switch("link", "set", "br0", "up")
            for name in (HEAD, *self.names):
                self.boot(name)
            self.wait_for(lambda: not self._has_slurm or self._idle() == len(self.names), "all hosts are idle")
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Take everything down."""
        for name in list(self._outer):
            self._kill(name)
        for name in (*self.names, HEAD, "switch"):
            subprocess.run(["ip", "netns", "del", self._netns(name)], stderr=subprocess.DEVNULL, check=False)
        for group in filter(None, (self._cgroup, self.memory)):
            _remove_cgroup(group)
        shutil.rmtree(self.directory, ignore_errors=True)

    # ---- hosts ----

    def boot(self, name: str) -> None:
        """Start a host, or start it again."""
        self._wire(name)
        home = self.directory / name
        home.mkdir(exist_ok=True)
        ready = home / "ready"
        ready.unlink(missing_ok=True)
        with open(home / "console.log", "ab") as console:
            self._outer[name] = subprocess.Popen(
                [
                    *self._in_own_cgroup(name),
                    *("nsenter", f"--net=/run/netns/{self._netns(name)}"),
                    *("unshare", "--uts", "--ipc", "--cgroup", "--mount", "--pid", "--fork", "--kill-child"),
                    *(sys.executable, __file__, "_init", str(self.directory), name, str(self._hidepid)),
                ],
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                env={**os.environ, "PATH": _path()},
                start_new_session=True,
            )
        outer = self._outer[name].pid
        self.wait_for(lambda: ready.exists() or self._outer[name].poll() is not None, f"{name} is up")
        assert ready.exists(), f"{name} does not come up:\n{(home / 'console.log').read_text()}"
        children = Path(f"/proc/{outer}/task/{outer}/children").read_text(encoding="ascii").split()
        self._inits[name] = int(children[0])

    def reboot(self, name: str) -> None:
        """Start a lost host again, once Slurm has stopped sending it orders. One of them would kill a requeued job."""
        self.wait_for(lambda: re.search(r"Agent count: +0", self.admin(HEAD, "sdiag")), "Slurm has given up", 120)
        self.boot(name)

    def _in_own_cgroup(self, name: str) -> list[str]:
        """Return what starts a host in a cgroup of its own, below which its Slurm tracks the processes of jobs."""
        if self._cgroup is None:
            return []
        groups = [Path(tempfile.mkdtemp(prefix=name, dir=self._cgroup))]
        groups[0].chmod(0o755)
        if self.memory is not None:
            groups.append(self.memory / name)
            groups[-1].mkdir(exist_ok=True)
        return [
            word for group in groups for word in ("sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', str(group))
        ]

    def power_off(self, name: str, *, silently: bool = True) -> None:
        """End a host at once; silently, so that no other hears of it, or such that its connections are closed."""
        if silently:
            self.cut(name)
        self._kill(name)

    def cut(self, name: str) -> None:
        """Cut a host off: it goes on, but nothing comes or goes."""
        self._switch("link", "set", f"p-{name}", "nomaster")

    def heal(self, name: str) -> None:
        """Connect a host that was cut off."""
        self._switch("link", "set", f"p-{name}", "master", "br0")

    def restore(self) -> None:
        """Bring every host up and connect it, and wait until Slurm knows."""
        for name in self.names:
            if name not in self._outer:
                self.boot(name)
            else:
                self.heal(name)
        self.wait_for(self._usable, "all hosts are idle")
        for name in self.names:  # what one test has left shall not fail the next one
            self.admin(name, "sh", "-c", "rm -rf /dev/shm/* /tmp/prted.* /tmp/ompi.*")

    def _usable(self) -> bool:
        down = self.admin(HEAD, "sinfo", "-h", "-N", "-t", "down,drain", "-o", "%N").split()
        for name in down:
            with suppress(AssertionError):
                self.admin(HEAD, "scontrol", "update", f"nodename={name}", "state=resume")
        return self._idle() == len(self.names)

    def _kill(self, name: str) -> None:
        init, outer = self._inits.pop(name, None), self._outer.pop(name)
        with suppress(ProcessLookupError):
            os.kill(outer.pid if init is None else init, signal.SIGKILL)
        with suppress(subprocess.TimeoutExpired):
            outer.wait(30)
        outer.kill()
        outer.wait()

    # ---- commands ----

    def command(
        self, name: str, words: Sequence[object], env: Mapping[str, str] | None = None, *, as_root: bool = False
    ) -> list[str]:
        """Return the command that runs another on a host: as the user at home, or as root in this directory."""
        variables, directory, become = {"HOSTNAME": name, "PATH": _path(), "OMP_NUM_THREADS": "1"}, os.getcwd(), []
        if self._has_slurm and not as_root:
            self._give_to_user()
            directory, become = str(self.directory), ["setpriv", f"--reuid={_UID}", f"--regid={_UID}", "--clear-groups"]
            variables |= {"HOME": directory, "USER": USER, "LOGNAME": USER}
        settings = [f"{key}={value}" for key, value in {**variables, **(env or {})}.items()]
        inside = ["/bin/sh", "-c", 'cd "$0"; exec "$@"', directory, *map(str, words)]
        return ["nsenter", "-t", str(self._inits[name]), "--all", "--", *become, "env", *settings, *inside]

    def _give_to_user(self) -> None:
        """Let the user write to the directories that a test has made."""
        for path in (self.directory, *self.directory.iterdir()):
            if path.is_dir() and path.name not in (HEAD, *self.names, "slurm", "state"):
                with suppress(FileNotFoundError):
                    os.chown(path, _UID, _UID)

    def run(
        self,
        name: str,
        *words: object,
        env: Mapping[str, str] | None = None,
        timeout_s: float = 60.0,
        as_root: bool = False,
    ) -> str:
        """Run a command on a host, and return what it prints."""
        command = self.command(name, words, env, as_root=as_root)
        done = subprocess.run(command, capture_output=True, text=True, timeout=timeout_s, stdin=subprocess.DEVNULL)
        assert done.returncode == 0, f"{words} on {name}: {done.returncode}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def admin(self, name: str, *words: object, **options: Any) -> str:
        """Run a command as root: to change the cluster, or to watch it without using up the user's requests."""
        return self.run(name, *words, as_root=True, **options)

    def submit(self, script: Path, *arguments: object, env: Mapping[str, str] | None = None) -> int:
        """Submit a batch script, and return the number of the job."""
        words = ["sbatch", "--parsable", *map(str, arguments), str(script)]
        return int(self.run(HEAD, *words, env=env).split(";")[0])

    def serve_ssh(self, *names: str) -> str:
        """Start a server for ssh on some hosts. Return the command that logs in there."""
        home = Path(tempfile.mkdtemp(dir=self.directory))
        (home / ".ssh").mkdir()
        _run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", home / "key")
        (home / "key.pub").rename(home / ".ssh" / "authorized_keys")
        self.admin(HEAD, "dropbearkey", "-t", "ed25519", "-f", home / "host-key")
        (home / "passwd").write_text(f"root:x:0:0::{home}:/bin/sh\n{USER}:x:{_UID}:{_UID}::{home}:/bin/sh\n")
        (home / "config").write_text(
            f"IdentityFile {home}/key\nStrictHostKeyChecking no\nUserKnownHostsFile /dev/null\nLogLevel error\n"
            f"BatchMode yes\nConnectTimeout 3\nHost {NAMELESS}\nHostName {self.address(NAMELESS)}\n"
        )
        if self._has_slurm:
            _run("chown", "-R", _UID, home)
        serve = f"mount --bind {home}/passwd /etc/passwd && dropbear -s -r {home}/host-key -P /run/dropbear.pid"
        for name in names:
            self.admin(name, "sh", "-c", "kill $(cat /run/dropbear.pid) && sleep 1 || true")  # that of an earlier test
            self.admin(name, "unshare", "--mount", "sh", "-c", f"{serve} > /dev/null 2>&1")
        return f"ssh -F {home}/config"

    def state(self, job: int) -> str:
        """Return the state of a job as Slurm calls it; empty when it has been forgotten."""
        words = ["scontrol", "-o", "show", "job", job]
        done = subprocess.run(self.command(HEAD, words, as_root=True), capture_output=True, text=True, timeout=_UP_S)
        assert done.returncode == 0 or "Invalid job id" in done.stderr, done
        return done.stdout.partition("JobState=")[2].split()[0] if "JobState=" in done.stdout else ""

    def wait_for(self, true: object, what: str, limit_s: float = _UP_S) -> None:
        """Wait until a callable returns something true."""
        assert callable(true)
        deadline = time.monotonic() + limit_s
        while not true():
            assert time.monotonic() < deadline, f"not within {limit_s:.0f} s: {what}"
            time.sleep(0.1)

    def processes(self, name: str) -> dict[int, str]:
        """Return the processes on a host as it numbers them, with their command lines, without those of the lab."""
        lines = self.admin(name, "ps", "-eo", "pid=,args=", "ww").splitlines()
        table = {int(pid): words for pid, words in (line.split(maxsplit=1) for line in lines)}
        return {pid: words for pid, words in table.items() if pid != 1 and Path(words.split()[0]).name not in _OWN}

    def _idle(self) -> int:
        return len(set(self.admin(HEAD, "sinfo", "-h", "-N", "-t", "idle", "-o", "%N").split()))

    # ---- wires and files ----

    def _netns(self, name: str) -> str:
        return f"{self._prefix}-{name}"

    def _switch(self, *words: str) -> None:
        _run("ip", "-n", self._netns("switch"), *words)

    def _wire(self, name: str) -> None:
        subprocess.run(["ip", "netns", "del", self._netns(name)], stderr=subprocess.DEVNULL, check=False)
        delete = ["ip", "-n", self._netns("switch"), "link", "del", f"p-{name}"]
        subprocess.run(delete, stderr=subprocess.DEVNULL, check=False)
        inside = ("ip", "-n", self._netns(name))
        _run("ip", "netns", "add", self._netns(name))
        self._switch("link", "add", f"p-{name}", "type", "veth", "peer", "name", "eth0", "netns", self._netns(name))
        self._switch("link", "set", f"p-{name}", "master", "br0", "up")
        _run(*inside, "link", "set", "lo", "up")
        _run(*inside, "addr", "add", f"{self.address(name)}/24", "dev", "eth0")
        _run(*inside, "link", "set", "eth0", "address", self._mac(name), "up")
        if len(self.names) > _MOST_WITH_ARP:
            others = (other for other in (HEAD, *self.names) if other != name)
            lines = "".join(f"neigh add {self.address(other)} lladdr {self._mac(other)} dev eth0\n" for other in others)
            subprocess.run([*inside, "-batch", "-"], input=lines, text=True, check=True, timeout=_UP_S)

    def _mac(self, name: str) -> str:
        return "02:00:" + ":".join(f"{int(number):02x}" for number in self.address(name).split("."))

    def address(self, name: str) -> str:
        """Return the address of a host."""
        return f"{_NET if self._has_slurm else _NET_WITHOUT_SLURM}.{1 if name == HEAD else 10 + int(name[1:])}"

    def _write_config(self) -> None:
        names = (HEAD, *self.names)
        hosts = "".join(f"{self.address(name)} {name}\n" for name in names if name != NAMELESS or not self._has_slurm)
        (self.directory / "hosts").write_text("127.0.0.1 localhost\n" + hosts)
        for file, rest in (("passwd", f"{_UID}::{self.directory}:/bin/bash"), ("group", "")):
            (self.directory / file).write_text(f"{Path('/etc', file).read_text()}{USER}:x:{_UID}:{rest}\n")
        if not self._has_slurm:
            return
        key = self.directory / "munge.key"
        key.write_bytes(os.urandom(1024))
        key.chmod(0o400)
        (self.directory / "state").mkdir()
        (self.directory / "slurm").mkdir()
        nodes = f"NodeName={','.join(self.names)} NodeAddr={','.join(map(self.address, self.names))} CPUs={self._cpus}"
        tracks = "cgroup" if self._cgroup else "linuxproc"
        config = _CONFIG.format(lab=self.directory, nodes=nodes, tracks=tracks, timeout_s=self._timeout_s)
        settings = ["TaskPlugin=task/cgroup"] if self.memory else []
        if self._has_private_tmp:
            settings += ["JobContainerType=job_container/tmpfs", "PrologFlags=Contain"]
        if slurm_version() >= (23, 2):
            settings += ["SlurmctldParameters=preempt_send_user_signal,rl_enable", "KillWait=30"]
        for line in (*settings, *self._settings):
            config = f"{line}\n" + re.sub(rf"(?m)^{line.partition('=')[0]}=.*\n", "", config)
        etc = self.directory / "slurm"
        (etc / "slurm.conf").write_text(config)
        (etc / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\nConstrainRAMSpace=yes\n")
        (etc / "job_container.conf").write_text("AutoBasePath=true\nBasePath=/run/jobs\n")


def slurm_version() -> tuple[int, ...]:
    """Return the year and the month of the Slurm that the lab runs."""
    shown = subprocess.run([shutil.which("slurmd", path=_path()), "-V"], capture_output=True, text=True, timeout=_UP_S)
    return tuple(map(int, re.findall(r"\d+", shown.stdout)[:2]))


_CONFIG = """\
ClusterName=lab
SlurmctldHost=head
SlurmUser=root
AuthType=auth/munge
AuthInfo=cred_expire=10
MpiDefault=none
ProctrackType=proctrack/{tracks}
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
ReturnToService=2
StateSaveLocation={lab}/state
SlurmdSpoolDir=/run/slurmd
SlurmctldPidFile=/run/slurmctld.pid
SlurmdPidFile=/run/slurmd.pid
SlurmctldLogFile={lab}/head/slurmctld.log
SlurmdLogFile={lab}/%n/slurmd.log
SlurmctldTimeout=30
SlurmdTimeout={timeout_s}
KillWait=5
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
SlurmctldParameters=preempt_send_user_signal
SchedulerParameters=bf_interval=5,sched_interval=5,requeue_delay=0
{nodes} RealMemory=16000 State=UNKNOWN
PartitionName=main Nodes=ALL Default=YES MaxTime=INFINITE State=UP OverSubscribe=NO PriorityTier=1 GraceTime=20
PartitionName=urgent Nodes=ALL MaxTime=INFINITE State=UP OverSubscribe=NO PriorityTier=10 PreemptMode=OFF
"""


def _make_cgroup(controller: Path) -> Path | None:
    """Make a cgroup below that of this process. None: the machine has no such controller of version 1 for us."""
    own = re.search(rf":{controller.name}:/(.*)", Path("/proc/self/cgroup").read_text())
    try:
        return Path(tempfile.mkdtemp(prefix="lab-", dir=controller / own[1])) if own else None
    except OSError:
        return None


def _remove_cgroup(group: Path) -> None:
    deadline = time.monotonic() + 10
    while group.exists() and time.monotonic() < deadline:  # its last processes may still be ending
        for directory, _, _ in os.walk(group, topdown=False):
            with suppress(OSError):
                os.rmdir(directory)
        time.sleep(0.05)


def _shared_with_hosts() -> list[Path]:
    """Return what every host has to see, although it lies in a directory that the host replaces."""
    needed = ROOT, Path(sys.prefix), Path(sys.base_prefix)
    return [path for path in needed if any(map(path.is_relative_to, _REPLACED))]


def _mount(*words: object) -> None:
    _run("mount", *words)


def _take_lowest_mount_namespace() -> None:
    """Move into a mount namespace whose id is below that of all later ones.

    For a private ``/tmp``, Slurm bind-mounts the job's namespace, which Linux allows only if its id is higher than the
    host's. Linux 6.18 gives each CPU its own range of ids, so jobs would fail at random with "ns base mount failed".
    """

    def unshare_on(cpu: int) -> int:
        os.sched_setaffinity(0, {cpu})
        assert ctypes.CDLL(None).unshare(_CLONE_NEWNS) == 0
        with open("/proc/self/ns/mnt", "rb") as namespace, suppress(OSError):  # before Linux 6.11 the ids are in order
            return int.from_bytes(fcntl.ioctl(namespace, _NS_GET_MNTNS_ID, bytes(8)), sys.byteorder)
        return 0

    cpus = os.sched_getaffinity(0)
    unshare_on(min(cpus, key=unshare_on))
    os.sched_setaffinity(0, cpus)


def _init(lab: Path, name: str, hidepid: str) -> None:
    """Be process 1 of a host."""
    _take_lowest_mount_namespace()
    _run("hostname", name)
    _mount("-t", "proc", "-o", f"hidepid={hidepid}", "proc", "/proc")
    _mount("-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run")
    _mount("-t", "tmpfs", "-o", "mode=1777", "tmpfs", "/dev/shm")
    kept = [(path, Path("/run/shared") / str(number)) for number, path in enumerate(_shared_with_hosts())]
    for path, aside in kept:
        aside.mkdir(parents=True)
        _mount("--rbind", path, aside)
    _mount("-t", "tmpfs", "-o", "mode=1777", "tmpfs", "/tmp")
    _mount("-t", "tmpfs", "-o", "mode=755", "tmpfs", "/root")
    for path, aside in kept:
        path.mkdir(parents=True, exist_ok=True)
        _mount("--rbind", aside, path)
    for file in ("hosts", "passwd", "group"):
        _mount("--bind", lab / file, f"/etc/{file}")
    if (lab / "slurm").exists():
        _start_slurm(lab, name)
    (lab / name / "ready").touch()
    while True:  # the orphans of this host are its children
        try:
            os.wait()
        except ChildProcessError:
            time.sleep(0.2)


def _start_slurm(lab: Path, name: str) -> None:
    if "proctrack/cgroup" in (lab / "slurm" / "slurm.conf").read_text():
        controllers = [controller for controller in (_FREEZER, _MEMORY) if controller.is_dir()]
        _mount("-t", "tmpfs", "tmpfs", _FREEZER.parent)
        for controller in controllers:
            controller.mkdir()
            _mount("-t", "cgroup", "-o", controller.name, "cgroup", controller)
    Path("/etc/slurm").mkdir(exist_ok=True)
    _mount("--bind", lab / "slurm", "/etc/slurm")
    for place in ("/run/munge", "/run/slurmd"):
        Path(place).mkdir()
    home = lab / name
    _run(
        *("munged", "--force", f"--key-file={lab}/munge.key", "--socket=/run/munge/munge.socket.2"),
        *("--pid-file=/run/munge/munged.pid", "--seed-file=/run/munge/seed", f"--log-file={home}/munged.log"),
    )
    os.environ["HOSTNAME"] = name
    _run(*(("slurmctld", "-i") if name == HEAD else ("slurmd", "-b")))


@contextmanager
def cluster(hosts: int = 3, **options: Any) -> Iterator[Lab]:
    """Install what is missing, and set a cluster up for as long as the context lasts."""
    prepare()
    compileall.compile_dir(ROOT / "taskgraph", quiet=2)  # the user cannot store bytecode there
    before = signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        with Lab(hosts, **options) as lab:
            yield lab
    finally:
        signal.signal(signal.SIGTERM, before)


def main() -> None:
    """Be process 1 of a host, install the packages, or give a shell on the head of a cluster."""
    if sys.argv[1:2] == ["_init"]:
        _init(Path(sys.argv[2]), *sys.argv[3:])
    if sys.argv[1:] == ["prepare"]:
        prepare()
        return
    with cluster(int(sys.argv[2]) if len(sys.argv) > 2 else 3) as lab:
        print(f"hosts {', '.join(lab.names)}; logs in {lab.directory}", flush=True)
        subprocess.run(lab.command(HEAD, ["/bin/bash"]), check=False)


if __name__ == "__main__":
    main()
