"""The etcd that a job brings itself."""

from __future__ import annotations

import json
import os
import signal
import socket
import stat
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import psutil
import pytest

from taskgraph.core.etcd import server as etcd_server
from taskgraph.core.etcd.channel import EtcdChannel
from taskgraph.core.etcd.client import EtcdCoordinator
from taskgraph.core.etcd.server import EtcdServer
from taskgraph.errors import CoordinatorError, UsageError
from tests.helpers.endings import has_ended
from tests.helpers.etcds import LIMIT_S

OUTSIDE = "127.0.0.2"
"""Stands for an address of this machine on a network."""


@pytest.fixture
def server(tmp_path: Path) -> Iterator[EtcdServer]:
    server = etcd_server.start(tmp_path / "etcd", LIMIT_S)
    yield server
    server.stop()


def sockets_of(pid: int) -> set[str]:
    """Return the addresses at which a process listens, as the kernel writes them."""
    links = set()
    for number in os.listdir(f"/proc/{pid}/fd"):
        with suppress(FileNotFoundError):  # closed since it was listed
            links.add(os.readlink(f"/proc/{pid}/fd/{number}"))
    found = set()
    for family in ("tcp", "tcp6"):
        for line in Path(f"/proc/{pid}/net/{family}").read_text().splitlines()[1:]:
            fields = line.split()
            if fields[3] == "0A" and f"socket:[{fields[9]}]" in links:
                found.add(fields[1].partition(":")[0])
    return found


def environment_of(pid: int) -> set[str]:
    return {part.partition("=")[0] for part in Path(f"/proc/{pid}/environ").read_text().split("\0") if part}


def test_it_serves_as_soon_as_it_is_returned(server: EtcdServer):
    coordinator = EtcdCoordinator(server.access(), "job")
    coordinator.claim("run")
    assert coordinator.read() == {"run": b"run"}
    coordinator.close()


def test_it_listens_at_no_port(server: EtcdServer):
    assert sockets_of(server.pid) == set()


def test_its_files_are_its_users_alone(server: EtcdServer):
    server.stop()
    directory = Path(server.directory)
    files = [directory, *directory.rglob("*")]
    assert {directory / "etcd.log", directory / "etcd:1"} <= {*files}
    assert [path for path in files if stat.S_IMODE(path.stat().st_mode) & 0o077] == []


def test_it_has_its_own_session_and_nothing_of_the_launcher(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    for name in ("PMIX_RANK", "OMPI_COMM_WORLD_RANK", "PRTE_X", "ETCD_LISTEN_CLIENT_URLS", "TASKGRAPH_ETCD_PASSWORD"):
        monkeypatch.setenv(name, "http://0.0.0.0:1")
    for name in ("https_proxy", "HTTP_PROXY"):
        monkeypatch.setenv(name, "http://127.0.0.1:1")
    server = etcd_server.start(tmp_path / "etcd", LIMIT_S)
    try:
        assert os.getsid(server.pid) == server.pid
        names = environment_of(server.pid)
        assert "PATH" in names and not {"https_proxy", "HTTP_PROXY"} & names
        assert [name for name in names if name.startswith(("PMIX_", "OMPI_", "PRTE_", "ETCD_", "TASKGRAPH_"))] == []
    finally:
        server.stop()


def test_it_is_reached_however_long_the_path_of_its_directory_is(tmp_path: Path):
    server = etcd_server.start(tmp_path / ("long" * 30), LIMIT_S)
    with closing(EtcdCoordinator(server.access(), "job")) as coordinator:
        coordinator.claim("run")
    server.stop()


def test_stopping_it_frees_its_port_and_can_be_repeated(tmp_path: Path):
    server = etcd_server.start(tmp_path / "etcd", LIMIT_S, addresses=[OUTSIDE])
    server.stop()
    assert not server.alive()
    host, port = server.endpoint.split(":")
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((host, int(port)))
    server.stop()


def test_after_a_restart_its_data_and_its_endpoint_are_the_same(server: EtcdServer):
    before = EtcdCoordinator(server.access(), "job")
    before.claim("run")
    before.write({"a": b"1"})
    before.close()
    os.kill(server.pid, signal.SIGKILL)
    again = server.restart(LIMIT_S)
    assert again.endpoint == server.endpoint
    after = EtcdCoordinator(again.access(), "job")
    assert after.read() == {"run": b"run", "a": b"1"}
    after.close()
    again.stop()


def test_another_process_can_stop_it_by_what_was_written_down(server: EtcdServer):
    written = json.dumps([server.pid, server.start_time, server.endpoint, server.directory])
    code = "import json, sys; from taskgraph.core.etcd.server import EtcdServer\n"
    code += "EtcdServer(*json.loads(sys.argv[1])).stop()"
    subprocess.run([sys.executable, "-c", code, written], check=True, timeout=LIMIT_S)
    assert not server.alive()


def test_a_pid_that_was_used_again_is_not_killed():
    with subprocess.Popen(["sleep", "60"]) as bystander:
        server = EtcdServer(bystander.pid, 1, "127.0.0.1:1", "/nowhere")
        assert not server.alive()
        server.stop()
        assert bystander.poll() is None
        bystander.kill()


def test_it_can_end_with_the_process_that_started_it(tmp_path: Path):
    code = (
        "import sys, pathlib; from taskgraph.core.etcd import server as etcd_server; "
        "server = etcd_server.start(pathlib.Path(sys.argv[1]), 30, ends_with_parent=True); "
        "print(server.pid, server.start_time, flush=True); sys.stdin.read()"
    )
    command = [sys.executable, "-c", code, str(tmp_path / "etcd")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        pid, start = map(int, parent.stdout.readline().split())
        server = EtcdServer(pid, start, "127.0.0.1:1", str(tmp_path / "etcd"))
        assert server.alive()
        process = psutil.Process(pid)
        parent.kill()
    try:
        assert has_ended(process, LIMIT_S)
        assert not server.alive()
    finally:
        server.stop()


def test_a_port_that_is_taken_meanwhile_is_replaced_by_another(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        free = next(etcd_server._free_ports())
        monkeypatch.setattr(etcd_server, "_free_ports", lambda: iter([port, free]))
        server = etcd_server.start(tmp_path / "etcd", LIMIT_S, addresses=[OUTSIDE])
        server.stop()
    assert server.endpoint == f"127.0.0.1:{free}"


def test_another_etcd_that_has_the_port_is_not_taken_for_ours(tmp_path: Path, monkeypatch):
    other = etcd_server.start(tmp_path / "first", LIMIT_S, addresses=[OUTSIDE])
    port = int(other.endpoint.split(":")[1])
    free = next(etcd_server._free_ports())
    monkeypatch.setattr(etcd_server, "_free_ports", lambda: iter([port, free]))
    server = etcd_server.start(tmp_path / "second", LIMIT_S, addresses=[OUTSIDE])
    server.stop()
    other.stop()
    assert server.endpoint == f"127.0.0.1:{free}"


def test_a_directory_open_to_others_is_refused(tmp_path: Path):
    tmp_path.chmod(0o755)
    with pytest.raises(UsageError, match="0700"):
        etcd_server.start(tmp_path)


def test_an_etcd_that_does_not_start_says_why(tmp_path: Path):
    directory = tmp_path / "etcd"
    directory.mkdir(mode=0o700)
    (directory / "data").write_text("this is no directory")
    with pytest.raises(CoordinatorError, match=r"did not start.*its log says: .*data"):
        etcd_server.start(directory, LIMIT_S)


def programs(directory: Path, text: str) -> Path:
    directory.mkdir()
    program = directory / "etcd"
    program.write_text(text)
    program.chmod(0o755)
    return program


def test_an_etcd_that_panics_says_why_without_its_stack(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    limited = programs(tmp_path / "bin", f'#!/bin/sh\nulimit -v 6000000; exec {etcd_server.find_etcd()} "$@"\n')
    monkeypatch.setattr(etcd_server, "find_etcd", lambda: limited)
    with pytest.raises(CoordinatorError, match=r"its log says: failed to open database: cannot allocate memory$"):
        etcd_server.start(tmp_path / "etcd", LIMIT_S)


def test_an_old_release_is_started_without_the_flags_that_it_lacks_and_on_arm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    real = etcd_server.find_etcd()
    old = programs(
        tmp_path / "bin",
        f"""#!/bin/sh
case "$*" in *--unsafe-no-fsync*) echo "flag provided but not defined: -unsafe-no-fsync" >&2; exit 2;; esac
case "$*" in *--logger*) printf 'flag provided but not defined: -logger\\nusage: etcd' >&2; exit 2;; esac
[ "$ETCD_UNSUPPORTED_ARCH" = arm64 ] || exit 1
unset ETCD_UNSUPPORTED_ARCH
exec {real} "$@"
""",
    )
    monkeypatch.setattr("platform.machine", lambda: "aarch64")
    monkeypatch.setattr(etcd_server, "find_etcd", lambda: old)
    server = etcd_server.start(tmp_path / "etcd", LIMIT_S)
    server.stop()


def test_an_etcd_in_the_environment_is_found_although_that_is_not_activated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    program = programs(tmp_path / "environment", "\x7fELF")
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("sysconfig.get_path", {"scripts": str(program.parent)}.get)
    assert etcd_server.find_etcd() == program


def test_what_is_written_down_is_enough_to_rebuild_it(server: EtcdServer):
    fields = {key: value for key, value in vars_of(server).items() if key != "child"}
    assert EtcdServer(**json.loads(json.dumps(fields))) == server


def vars_of(server: EtcdServer) -> dict[str, object]:
    return {name: getattr(server, name) for name in server.__slots__}


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("size", [10, 100_000], ids=["in memory", "in files"])
def test_the_raft_log_is_released(server, size):
    """A raft snapshot releases the log. etcd looks for files to remove every 30 s."""
    member, deadline = Path(server.directory, "data/member"), time.monotonic() + 30 + LIMIT_S
    with closing(EtcdChannel(server.access())) as channel:
        for _ in range(2100):
            channel.call("KV.Put", channel.rpc.PutRequest(key=b"/taskgraph/status", value=bytes(size)))
    while not any(member.glob("snap/*.snap")) or len(list(member.glob("wal/*.wal"))) > 2:
        assert time.monotonic() < deadline
        time.sleep(0.1)
