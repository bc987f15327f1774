"""Give Debian's User-Mode Linux the modules for RDMA, with Soft-RoCE as its device. Needs root, and x86-64.

    python buildsystem/build_verbs_guest.py DIRECTORY

The directory gets ``kernel``, the libraries for it in ``root``, and ``modules``. ``tests/verbs/in_guest.sh`` boots it.
"""

import gzip
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from build_etcd import Suite

TOOLS = ["flex", "bison", "bc", "kmod", "xz-utils", "iproute2", "ibverbs-providers", "librdmacm1"]
OPTIONS = ["INFINIBAND=m", "INFINIBAND_USER_ACCESS=m", "RDMA_RXE=m", "INFINIBAND_ON_DEMAND_PAGING=n"]

# Each is a file below drivers/infiniband, a pattern, and its replacement.
TO_COMPILE = [
    # The guest has no PCI, no DMA and no polled interrupts. The RDMA core asks for them, but Soft-RoCE uses none.
    ("Kconfig", r"\tdepends on HAS_IOMEM.*\n|\tselect IRQ_POLL\n", ""),
    ("sw/rxe/Kconfig", r" && PCI\b", ""),
    ("core/cq.c", r"\birq_poll_(init|sched|complete|disable)\(", "(void)("),
]
LIKE_HARDWARE = [
    # Soft-RoCE retries forever if the count is 7, which is UCX's default. Hardware gives up, and reports an error.
    ("sw/rxe/rxe_comp.c", r"if \(qp->comp\.retry_cnt != 7\)", ""),
    # It reports "last WQE reached" several times, and UCX frees the queue pair each time. A field that a failed queue
    # pair has no more use for remembers the first report.
    ("sw/rxe/rxe_resp.c", r"if \(notify && qp->ibqp\.event_handler", r"\g<0> && xchg(&qp->resp.sent_psn_nak, 2) != 2"),
]


def run(*command: object) -> None:
    """Run a command, and raise if it fails."""
    subprocess.run(list(map(str, command)), check=True, timeout=1800)


def unpack(directory: Path) -> Path:
    """Unpack the guest and the source of its kernel. Return the latter."""
    debian, source = Suite(directory), directory / "source"
    debian.unpack("user-mode-linux", "linux-source", only=re.compile(r"user-mode-linux$|libc6$|linux-source-\d"))
    source.mkdir()
    unused = ["--exclude=*/drivers/gpu/*.[ch]", "--exclude=*/drivers/net/*/*.c", "--exclude=*.dts", "--exclude=*.dtsi"]
    run("tar", "-xf", *debian.root.glob("usr/src/linux-source-*.tar.xz"), "-C", source, "--strip-components=1", *unused)
    return source


def compile_modules(directory: Path, source: Path) -> None:
    """Compile the modules with the configuration of the guest, and collect them with the guest's own."""
    drivers, (of_guest,) = source / "drivers/infiniband", (directory / "root/usr/lib/uml/modules").iterdir()
    for file, pattern, replacement in TO_COMPILE + LIKE_HARDWARE:
        text, count = re.subn(pattern, replacement, (drivers / file).read_text())
        if not count:
            sys.exit(f"error: {drivers / file} has no {pattern!r}: adapt {__file__} to this kernel")
        (drivers / file).write_text(text)

    config = gzip.decompress((directory / "root/usr/share/doc/user-mode-linux/config.gz").read_bytes()).decode()
    (source / ".config").write_text(config + "".join(f"CONFIG_{option}\n" for option in OPTIONS))
    make = ["make", "-s", f"-j{os.cpu_count()}", "-C", source, "ARCH=um", f"KERNELRELEASE={of_guest.name}"]
    run(*make, "olddefconfig", "modules_prepare")
    run(*make, "KCFLAGS=-g0", "KBUILD_MODPOST_WARN=1", "M=drivers/infiniband", "modules")  # Debian ships no symbols

    modules = directory / "modules/lib/modules" / of_guest.name
    shutil.copytree(of_guest, modules, symlinks=True)
    for module in drivers.rglob("*.ko"):
        shutil.copy(module, modules)
    run("depmod", "--basedir", directory / "modules", of_guest.name)


def relink_kernel(directory: Path) -> None:
    """Let the kernel use the loader of its own suite. The new path is relative, and as long as the old one."""
    (directory / "loader").symlink_to("root/usr/lib/x86_64-linux-gnu")
    program = (directory / "root/usr/bin/linux.uml").read_bytes()
    (directory / "kernel").write_bytes(program.replace(b"/lib64/ld-linux", b"loader/ld-linux", 1))
    (directory / "kernel").chmod(0o755)


def main() -> None:
    """Build the guest, unless that has been done."""
    directory = Path(sys.argv[1]).absolute()
    if not (directory / "kernel").exists():
        run("apt-get", "update", "-qq")
        run("apt-get", "install", "-qq", "-y", "--no-install-recommends", *TOOLS)
        shutil.rmtree(directory, ignore_errors=True)
        compile_modules(directory, source := unpack(directory))
        shutil.rmtree(source)
        relink_kernel(directory)


if __name__ == "__main__":
    main()
