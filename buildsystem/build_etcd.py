"""Build the etcd of the wheels, and collect the licenses and notices of everything in it.

    python buildsystem/build_etcd.py DIRECTORY

This writes ``bin/etcd`` and ``licenses/`` into the directory. It runs on Debian and Ubuntu, without root.

The sources and the Go compiler come from Debian unstable, whose archive is signed, follows the releases of etcd, and
records the license of every file. Debian's own executable would not do, because it needs a recent glibc. Without cgo,
the same sources give a static executable, which runs on any Linux.
"""

from __future__ import annotations

import getpass
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

from licensing import UnknownLicense, is_notice, licenses_of

MIRROR = os.environ.get("DEBIAN_MIRROR", "https://deb.debian.org/debian")
KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
MAIN = "go.etcd.io/etcd/server"
TIMEOUT_S = 1800
_OF_GO = re.compile("golang")
_UPSTREAM = re.compile(r"\.orig\.tar\.\w+ ")


def run(*command: str | Path, cwd: Path | None = None, env: Mapping[str, str] | None = None) -> str:
    """Return the output of a command, or exit if it fails."""
    done = subprocess.run(command, cwd=cwd, env=env, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT_S)
    if done.returncode:
        sys.exit(f"error: {command[0]} has failed with status {done.returncode}")
    return done.stdout


@dataclass(frozen=True, order=True)
class Package:
    """A package of Debian, with the name and the version of the source package that it was made from.

    Packages with the same source count as equal, since they have the same licenses.
    """

    source: str
    version: str
    name: str = field(compare=False)


class Suite:
    """A suite of Debian, with package lists of its own. Packages are unpacked into `root`, and never installed."""

    def __init__(self, work: Path, name: str = "unstable") -> None:
        self._work, self.root = work, work / "root"
        for part in ("lists/partial", "cache/archives/partial", "packages"):
            (work / part).mkdir(parents=True)
        (work / "status").touch()
        archive = f"[signed-by={KEYRING}] {MIRROR} {name} main"
        (work / "sources.list").write_text(f"deb {archive}\ndeb-src {archive}\n")
        self._apt("update", "--error-on=any")

    def _apt(self, *arguments: str, cwd: Path | None = None) -> str:
        settings = {
            "Dir::Etc::SourceList": self._work / "sources.list",
            "Dir::Etc::SourceParts": "-",
            "Dir::State::Lists": self._work / "lists",
            "Dir::State::Status": self._work / "status",
            "Dir::Cache": self._work / "cache",
            "Dir::Cache::pkgcache": "packages.bin",  # container images turn it off, and each call then takes seconds
            "APT::Sandbox::User": getpass.getuser(),
        }
        return run("apt-get", "-qq", *(f"-o{key}={value}" for key, value in settings.items()), *arguments, cwd=cwd)

    def unpack(self, *names: str, only: re.Pattern[str] = _OF_GO, also: Sequence[str] = ()) -> dict[Path, Package]:
        """Unpack packages, and return the package of each file.

        Of the named packages and those that they depend on, `only` selects some. `also` adds others by themselves.
        """
        plan = self._apt("install", "--simulate", "--no-install-recommends", *names).splitlines()
        needed = [line.split()[1] for line in plan if line.startswith("Inst ") and only.match(line.split()[1])]
        self._apt("download", *needed, *also, cwd=self._work / "packages")
        owners: dict[Path, Package] = {}
        for file in (self._work / "packages").iterdir():
            fields = run("dpkg-deb", "--show", "--showformat=${source:Package} ${source:Version} ${Package}", file)
            paths = run("dpkg-deb", "--vextract", file, self.root).splitlines()
            owners |= dict.fromkeys((self.root / path for path in paths), Package(*fields.split()))
        return owners

    def documents(self, package: Package) -> Path:
        """Return the folder with the copyright file of an unpacked package."""
        return self.root / "usr/share/doc" / package.name

    def upstream(self, package: Package) -> Path | None:
        """Download the archive that the authors have released. Return None if the mirror does not deliver it."""
        listed = self._apt("source", "--print-uris", "--only-source", f"{package.source}={package.version}")
        uri, name, _, checksum = next(line for line in listed.splitlines() if _UPSTREAM.search(line)).split()
        download = ["/usr/lib/apt/apt-helper", "-qq", "download-file", uri.strip("'"), f"{self._work}/{name}", checksum]
        done = subprocess.run(download, capture_output=True, timeout=TIMEOUT_S)
        return None if done.returncode else self._work / name


def notices_of(debian: Suite, package: Package, compiled: list[Path]) -> Iterator[tuple[PurePosixPath, bytes]]:
    """Yield the authors' own license and notice files. Debian's packages should have the notices, but some do not."""
    if (upstream := debian.upstream(package)) is None:
        print(f"warning: the mirror lacks the source of {package.source}: check for a NOTICE upstream", file=sys.stderr)
        yield from ((PurePosixPath(one.name), one.read_bytes()) for one in debian.documents(package).glob("NOTICE*"))
        return
    with tarfile.open(upstream) as archive:
        for member in archive:
            path = PurePosixPath(*PurePosixPath(member.name).parts[1:])
            if member.isfile() and is_notice(path, compiled) and (file := archive.extractfile(member)):
                yield path, file.read()


def compile_etcd(root: Path, executable: Path) -> list[Path]:
    """Compile etcd as Debian does, from the unpacked sources and without a network. Return the files that went in."""
    goroot = (root / "usr/lib/go").resolve()
    environ = {
        "GOROOT": str(goroot),
        "GOPATH": str(root / "usr/share/gocode"),
        "GOCACHE": str(root / "cache"),
        "GO111MODULE": "off",
        "CGO_ENABLED": "0",
    }
    go = goroot / "bin/go"
    run(go, "build", "-trimpath", "-ldflags=-s -w", "-o", executable, MAIN, cwd=root, env=environ)
    each = "".join(f"{{{{range .{kind}Files}}}}{{{{$.Dir}}}}/{{{{.}}}}\n{{{{end}}}}" for kind in ("Go", "S", "Embed"))
    listed = run(go, "list", "-deps", "-f", each, MAIN, cwd=root, env=environ)
    return [Path(line).resolve() for line in listed.splitlines() if line]


def write_licenses(debian: Suite, used: Mapping[Package, list[Path]], directory: Path) -> None:
    """Write a folder for each project, and ``COMPONENTS.txt`` with the name, version and licenses of each."""
    components = []
    for package, compiled in sorted(used.items()):
        record = (debian.documents(package) / "copyright").read_bytes()
        try:
            licenses = licenses_of(record.decode(), compiled)
        except UnknownLicense as error:
            sys.exit(f"error: {package.name}: {error}")
        # Debian's record quotes each license in full, except that of Apache, which also asks for the NOTICE files.
        notices = notices_of(debian, package, compiled) if "Apache-2.0" in licenses else ()
        for path, content in [(PurePosixPath("copyright"), record), *notices]:
            target = directory / package.source / path
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(content)
        components.append(f"{package.source} {package.version} {' '.join(sorted(licenses))}\n")
    (directory / "COMPONENTS.txt").write_text("".join(components))


def main(directory: Path) -> None:
    """Build into a directory. The executable appears last, so it stands for a complete build."""
    if not (shutil.which("apt-get") and KEYRING.exists()):
        sys.exit(f"error: this needs apt-get and {KEYRING}: on Debian or Ubuntu, install debian-archive-keyring")
    (directory / "bin").mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=directory) as name:
        work = Path(name)
        debian = Suite(work)
        owners = debian.unpack("golang-etcd-server-dev", "golang-go")
        used = defaultdict(list)
        for file in compile_etcd(debian.root, work / "etcd"):
            used[owners[file]].append(file.relative_to(debian.root))
        shutil.rmtree(directory / "licenses", ignore_errors=True)
        write_licenses(debian, used, directory / "licenses")
        (work / "etcd").replace(directory / "bin/etcd")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]).resolve())
