"""Agents of pods, at addresses of the loopback interface: whom they hear, and what they start for whom."""

from __future__ import annotations

import json
import socket
import ssl
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import taskgraph.launch.pod
from taskgraph.core.etcd.tls import sign_for_peers
from taskgraph.errors import UsageError
from taskgraph.launch.kubernetes.daemon import daemon_arguments
from taskgraph.launch.kubernetes.identity import FIELDS, Identity
from taskgraph.launch.kubernetes.link import CREDENTIALS, Link
from taskgraph.launch.pod.agent import Agent

# As Open MPI 5.0 writes it for bash.
COMMAND = (
    "PRTE_PREFIX=/v;export PRTE_PREFIX;LD_LIBRARY_PATH=/v/lib:$LD_LIBRARY_PATH;export LD_LIBRARY_PATH;/v/bin/prted "
    '--daemonize --prtemca prte_hnp_uri "prterun-a-5@0.0;tcp://10.5.0.1:33235:24"'
)
ARGUMENTS = ["--daemonize", "--prtemca", "prte_hnp_uri", "prterun-a-5@0.0;tcp://10.5.0.1:33235:24"]


def secret_in(directory: Path) -> Path:
    directory.mkdir(exist_ok=True)
    for name, pem in zip(CREDENTIALS, sign_for_peers(), strict=True):
        (directory / name).write_bytes(pem)
    return directory


class Pods(ExitStack):
    """Starts agents. Pod 0 is at 127.0.0.1."""

    def __init__(self, secret: Path) -> None:
        super().__init__()
        self.secret, self.started = secret, []
        held = self.enter_context(socket.socket())
        held.bind(("127.0.0.9", 0))  # so that no one else gets the port; connections are refused there
        self.port = held.getsockname()[1]

    def start(self, index, at=None, **fields) -> Agent:
        given = {"service": "127.0.0.9", "first": "127.0.0.1", "uid": "u", "secret": self.secret} | fields
        identity = Identity(index=index, address=f"127.0.0.{at or index + 1}", port=self.port, **given)
        return self.enter_context(closing(Agent(identity, self.started.append)))

    def ssh(self, command, uid="u", secret=None):
        program = Path(taskgraph.launch.pod.__file__).with_name("__main__.py")
        words = [sys.executable, "-P", program, str(self.port), secret or self.secret, uid, "127.0.0.2", command]
        return subprocess.run(words, capture_output=True, text=True, timeout=60)


@pytest.fixture
def pods(tmp_path):
    with Pods(secret_in(tmp_path / "secret")) as running:
        yield running


def until(holds):
    deadline = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def heard(agent):
    return [pod.address[-1] for pod in agent.pods()]


def test_pod_0_hears_of_a_pod_of_its_changes_and_of_its_end(pods):
    first, second = pods.start(0), pods.start(1)
    until(lambda: heard(first) == heard(second) == ["1", "2"])
    second.report(is_leaving=True)
    until(lambda: first.pods()[-1].is_leaving)
    second.close()
    until(lambda: heard(first) == ["1"])


def test_a_new_pod_0_finds_the_others_while_dns_has_the_old_one_and_takes_its_place(pods):
    pods.start(0)
    second = pods.start(1)
    until(lambda: heard(second) == ["1", "2"])
    pods.start(0, at=3, predecessors=1, service="127.0.0.2")
    until(lambda: heard(second) == ["3", "2"])


def test_a_pod_of_an_earlier_job_of_the_same_name_is_not_heard(pods):
    first, old = pods.start(0), pods.start(1, uid="earlier")
    with closing(Link.dial("127.0.0.1", pods.port, pods.secret)) as link:
        link.send(old.me.encode())
        with pytest.raises(ConnectionError):
            link.receive(60)
    assert heard(first) == ["1"]


def test_the_launcher_gets_a_daemon_of_its_own_job_and_nothing_else(pods):
    pods.start(1, first="127.0.0.9")
    assert pods.ssh(COMMAND).returncode == 0
    assert "another Job" in pods.ssh(COMMAND, uid="other").stderr
    refused = pods.ssh("sleep 1")
    assert (refused.returncode, "starts only Open MPI's prted" in refused.stderr) == (255, True)
    assert pods.started == [ARGUMENTS]


@pytest.mark.parametrize("has", ["no TLS", "no certificate", "another Secret"])
def test_nothing_is_started_without_the_secret(pods, tmp_path, has):
    pods.start(1, first="127.0.0.9")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if has == "another Secret":
        context.load_cert_chain(secret_in(tmp_path) / "tls.crt", tmp_path / "tls.key")
    with socket.create_connection(("127.0.0.2", pods.port), 60) as plain:
        with plain if has == "no TLS" else context.wrap_socket(plain) as connection:
            try:
                connection.sendall(json.dumps({"uid": "u", "daemon": COMMAND}).encode() + b"\n")
                answer = connection.recv(100)
            except (ssl.SSLError, ConnectionError):
                answer = b""
    assert not answer.endswith(b"\n")
    assert not pods.started


def test_the_launcher_does_not_trust_an_agent_with_another_secret(pods, tmp_path):
    pods.start(1, first="127.0.0.9")
    assert "certificate verify failed" in pods.ssh(COMMAND, secret=secret_in(tmp_path)).stderr


def test_a_secret_that_is_applied_again_counts_at_once(pods):
    pods.start(1, first="127.0.0.9")
    secret_in(pods.secret)
    assert pods.ssh(COMMAND).returncode == 0


def test_a_missing_secret_is_named(pods, tmp_path):
    with pytest.raises(UsageError, match="the Secret in .*nowhere cannot be used"):
        pods.start(0, secret=tmp_path / "nowhere")


def test_the_command_for_sh_is_understood_too():
    assert daemon_arguments(f"( test ! -r ./.profile || . ./.profile; {COMMAND} )") == ARGUMENTS


@pytest.mark.parametrize("command", ["", "prted; id", "id; prted", "prted --prtemca a", "prted id", "prted '"])
def test_other_commands_are_refused(command):
    with pytest.raises(UsageError):
        daemon_arguments(command)


def test_a_pod_knows_who_it_is_from_its_environment():
    environ = dict.fromkeys(FIELDS, "") | {"TG_POD_JOB": "fit", "JOB_COMPLETION_INDEX": "2", "TG_POD_FAILURES": "1"}
    me = Identity.of(environ | {"TG_POD_IGNORED_FAILURES": "3"})
    assert (me.first, me.index, me.predecessors) == ("fit-0.fit", 2, 4)
    with pytest.raises(UsageError, match="fd00::1.*IPv4"):
        Identity.of(environ | {"TG_POD_ADDRESS": "fd00::1"})
    with pytest.raises(UsageError, match="is for the pods of"):
        Identity.of({})
