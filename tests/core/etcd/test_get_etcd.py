"""``taskgraph get-etcd``, with scripts in place of the package managers, and a server on loopback for the releases."""

from __future__ import annotations

import hashlib
import os
import platform
import select
import shutil
import socket
import ssl
import subprocess
import sys
import tarfile
import threading
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address
from pathlib import Path

import pytest
from click.testing import CliRunner
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from taskgraph.cli.main import main
from taskgraph.core.etcd import executable, release
from taskgraph.core.etcd.server import find_etcd
from taskgraph.errors import UsageError

ROOT = Path(__file__).resolve().parents[3]
NO_NETWORK = "echo 'Temporary failure resolving the mirror' >&2; exit 100"


def script(path: Path, body: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)
    return path


def etcd_at(path: Path, version: str) -> Path:
    return script(path, f"echo 'etcd Version: {version}'")


class Machine:
    """A PATH and a Python environment, both without etcd."""

    def __init__(self, root: Path) -> None:
        self.root, self.path = root, root / "path"
        self.scripts, self.of_user = root / "venv/bin", root / "home/.local/bin"
        self.scripts.mkdir(parents=True)
        self.path.mkdir()
        for tool in ("cp", "mkdir", "dirname"):
            (self.path / tool).symlink_to(shutil.which(tool))

    def add_apt(self, *, has_lists: bool = True) -> None:
        packaged = etcd_at(self.root / "debian", "3.4.23")
        updated = self.root / "updated"
        script(
            self.path / "apt-get",
            f"""
case "$*" in *AllowUnauthenticated=false*) ;; *) exit 1;; esac
case "$*" in
    *Dir::State::Lists=*update) : > {updated};;
    *"download etcd-server") {"" if has_lists else f"[ -e {updated} ] &&"} cp {packaged} etcd-server_3.4.23.deb;;
    *) exit 100;;
esac""",
        )
        script(self.path / "dpkg-deb", 'mkdir -p "$3/usr/bin" && cp "$2" "$3/usr/bin/etcd"')

    def add_conda(self, packaged: Path) -> None:
        script(self.path / "conda", f'mkdir -p "$4/bin" && cp {packaged} "$4/bin/etcd"')


class Releases(SimpleHTTPRequestHandler):
    """Serves files and redirects. As a proxy it connects every client to the server of the files."""

    def do_GET(self):
        if self.path.startswith("/moved-to-"):
            scheme, _, path = self.path.removeprefix("/moved-to-").partition("/")
            self.send_response(302)
            self.send_header("Location", f"{scheme}://127.0.0.1:{self.server.server_port}/{path}")
            self.end_headers()
        else:
            super().do_GET()

    def do_CONNECT(self):
        self.server.tunnels.append(self.path)
        with socket.create_connection(self.server.files, 10) as files:
            self.send_response(200)
            self.end_headers()
            other = {files: self.connection, self.connection: files}
            while (ready := select.select(other, [], [], 10)[0]) and (data := ready[0].recv(1 << 16)):
                other[ready[0]].sendall(data)

    def log_message(self, *_):
        pass


@contextmanager
def serving(directory, tls=None):
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Releases, directory=directory)) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True) if tls else server.socket
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


def certify(path: Path) -> ssl.SSLContext:
    """Write a key and a certificate for 127.0.0.1, and return the context of a server that has them."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    name = x509.Name.from_rfc4514_string("CN=releases")
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - timedelta(1), now + timedelta(1))
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]), False)
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    path.write_bytes(secret + builder.sign(key, SHA256()).public_bytes(Encoding.PEM))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(path)
    return context


def publish(root: Path, name: str = "etcd") -> Path:
    """Lay out a release as etcd does, and return the archive for this machine."""
    directory = root / "served" / release.VERSION
    directory.mkdir(parents=True, exist_ok=True)
    stem = f"etcd-{release.VERSION}-linux-{'arm64' if platform.machine() == 'aarch64' else 'amd64'}"
    with tarfile.open(archive := directory / f"{stem}.tar.gz", "w:gz") as tar:
        tar.add(script(root / "other", "exit 1"), f"{stem}/etcdctl")
        tar.add(etcd_at(root / "released", "3.5.36"), f"{stem}/{name}")
    digest = hashlib.sha256(archive.read_bytes()).hexdigest()
    (directory / "SHA256SUMS").write_text(f"{'0' * 64}  etcd-windows-amd64.zip\n{digest}  {archive.name}\n")
    return archive


@pytest.fixture(autouse=True)
def server(tmp_path, monkeypatch):
    """Stand in for the official address, so that no test contacts it. Nothing is published yet."""
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "server.pem"))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    with serving(tmp_path / "served", certify(tmp_path / "server.pem")) as running:
        monkeypatch.setattr(release, "OFFICIAL", f"https://127.0.0.1:{running.server_port}")
        yield running


@pytest.fixture
def machine(tmp_path, monkeypatch):
    made = Machine(tmp_path)
    monkeypatch.setenv("PATH", str(made.path))
    monkeypatch.setattr(executable, "_script_directories", lambda: (made.scripts, made.of_user))
    monkeypatch.setattr(executable, "BUNDLED", tmp_path / "wheel")
    return made


def get_etcd(*arguments):
    return CliRunner().invoke(main, ["get-etcd", *map(str, arguments)])


@pytest.mark.parametrize("has_lists", [True, False])
def test_the_command_that_the_error_names_installs_an_etcd_that_jobs_find(machine, has_lists):
    machine.add_apt(has_lists=has_lists)
    with pytest.raises(UsageError, match=r"etcd is not installed: run 'taskgraph get-etcd'.*PATH.*TASKGRAPH_ETCD"):
        find_etcd()
    assert get_etcd().output == f"installed {machine.scripts}/etcd: etcd 3.4.23\n"
    assert find_etcd() == machine.scripts / "etcd"
    assert os.listdir(machine.scripts) == ["etcd"]
    assert get_etcd().output == f"{machine.scripts}/etcd is already installed: etcd 3.4.23\n"


def test_jobs_prefer_the_path_then_a_fetched_etcd_then_that_of_the_wheel(machine):
    for directory in (executable.BUNDLED, machine.of_user, machine.scripts, machine.path):
        assert etcd_at(directory / "etcd", "3.5.0") == find_etcd()


def test_without_a_writable_environment_it_goes_into_the_home_directory(machine):
    machine.add_apt()
    machine.scripts.rmdir()  # root can write to a directory of any mode
    assert get_etcd().exit_code == 0
    assert find_etcd() == machine.of_user / "etcd"


def test_conda_forge_is_asked_if_apt_fails(machine):
    script(machine.path / "apt-get", NO_NETWORK)
    machine.add_conda(etcd_at(machine.root / "forge", "3.4.16"))
    assert get_etcd().output.endswith("etcd 3.4.16\n")


@pytest.mark.parametrize("content", ["#!/bin/sh\nexit 1\n", "#!/bin/sh\necho hello\n", "\x7fELF of another machine"])
def test_a_download_that_does_not_run_replaces_nothing(machine, content):
    old = etcd_at(machine.scripts / "etcd", "3.5.0").read_text()
    (machine.root / "forge").write_text(content)
    machine.add_conda(machine.root / "forge")
    assert get_etcd(machine.scripts).exit_code == 1
    assert os.listdir(machine.scripts) == ["etcd"]
    assert (machine.scripts / "etcd").read_text() == old


def test_a_failure_says_why_and_what_to_do(machine):
    script(machine.path / "apt-get", NO_NETWORK)
    said = get_etcd().output
    assert "Temporary failure resolving" in said and "SHA256SUMS: HTTP Error 404" in said
    assert "set https_proxy" in said and f"taskgraph get-etcd --from etcd-{release.VERSION}-linux-" in said
    assert "Choose another directory" in get_etcd(machine.path / "apt-get/below").output


def test_without_a_package_manager_the_official_release_is_installed(machine):
    publish(machine.root)
    assert get_etcd().output == f"installed {machine.scripts}/etcd: etcd 3.5.36\n"
    assert os.listdir(machine.scripts) == ["etcd"]


def test_the_download_goes_through_the_proxy(machine, server, monkeypatch):
    publish(machine.root)
    with serving(machine.root) as proxy:
        proxy.files, proxy.tunnels = server.server_address, []
        monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{proxy.server_port}")
        assert get_etcd().exit_code == 0
    assert proxy.tunnels == [f"127.0.0.1:{server.server_port}"] * 2


@pytest.mark.parametrize("is_mirror", [True, False])
def test_a_mirror_or_an_archive_is_preferred_to_all_else(machine, is_mirror):
    machine.add_apt()
    etcd_at(machine.scripts / "etcd", "3.4.0")
    archive = publish(machine.root)
    said = get_etcd("--from", f"{release.OFFICIAL}/moved-to-https/" if is_mirror else archive).output
    assert said == f"installed {machine.scripts}/etcd: etcd 3.5.36\n"


@pytest.mark.parametrize("is_download", [True, False])
def test_an_archive_that_does_not_match_the_published_checksum_is_refused(machine, is_download):
    archive = publish(machine.root)
    archive.write_bytes(archive.read_bytes() + b"\0")  # it still unpacks
    assert "SHA256SUMS does not list the checksum" in get_etcd(*([] if is_download else ["--from", archive])).output
    assert not os.listdir(machine.scripts)


def test_nothing_is_downloaded_without_tls_or_from_an_unknown_server(machine, monkeypatch):
    publish(machine.root)
    for url in (release.OFFICIAL.replace("https", "http"), f"{release.OFFICIAL}/moved-to-http"):
        assert "does not use HTTPS" in get_etcd("--from", url).output
    certify(machine.root / "another.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(machine.root / "another.pem"))
    assert "Set SSL_CERT_FILE" in get_etcd().output
    assert not os.listdir(machine.scripts)


def test_a_wrong_or_incomplete_copy_is_named(machine):
    archive = publish(machine.root, "README")
    assert "has no file named etcd" in get_etcd("--from", archive).output
    assert f"cannot read {archive}.old: No such file" in get_etcd("--from", f"{archive}.old").output
    archive.with_name("SHA256SUMS").unlink()
    assert f"cannot read {archive.parent}/SHA256SUMS" in get_etcd("--from", archive).output


def test_the_shell_script_works_before_taskgraph_is_installed(machine):
    machine.add_apt()
    script(machine.path / "python3", f'exec {sys.executable} -S "$@"')  # -S: without any installed package
    command = [ROOT / "buildsystem/get-etcd.sh", "new"]
    done = subprocess.run(command, cwd=machine.root, capture_output=True, text=True, timeout=60)
    assert done.stdout == f"installed {machine.root}/new/etcd: etcd 3.4.23\n", done.stderr
