"""``taskgraph get-etcd``, with scripts in place of the package managers, so that no test needs a network."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from taskgraph.cli.main import main
from taskgraph.core.etcd import executable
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
    assert "none of apt-get, micromamba, mamba and conda is on PATH" in get_etcd().output
    script(machine.path / "apt-get", NO_NETWORK)
    said = get_etcd().output
    assert "Temporary failure resolving" in said and "put its etcd executable on PATH" in said
    assert "Choose another directory" in get_etcd(machine.path / "apt-get/below").output


def test_the_shell_script_works_before_taskgraph_is_installed(machine):
    machine.add_apt()
    script(machine.path / "python3", f'exec {sys.executable} -S "$@"')  # -S: without any installed package
    command = [ROOT / "buildsystem/get-etcd.sh", "new"]
    done = subprocess.run(command, cwd=machine.root, capture_output=True, text=True, timeout=60)
    assert done.stdout == f"installed {machine.root}/new/etcd: etcd 3.4.23\n", done.stderr
