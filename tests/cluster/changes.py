"""Change a host of the cluster for a while."""

from contextlib import contextmanager

FABRIC = (
    "mkdir /run/class; cp -a /sys/class/net /run/class; p=/run/class/infiniband/hfi1_0/ports/1; mkdir -p $p; "
    "echo '4: ACTIVE' > $p/state; echo InfiniBand > $p/link_layer; mount --bind /run/class /sys/class"
)
"""Lets a host show an Omni-Path device. No message can take it."""


@contextmanager
def changed(lab, host, change, undo):
    lab.admin(host, "sh", "-ec", change)
    try:
        yield
    finally:
        lab.admin(host, "sh", "-ec", undo)


def with_fabric(lab):
    return changed(lab, "n1", FABRIC, "umount /sys/class; rm -r /run/class")
