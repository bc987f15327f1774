"""Run a command in a network of its own, which has only the loopback device: ``unshare -rn python own_network.py ...``.

UCX listens on every device that it may use, so tests keep it in here. It accepts the loopback device only if that has
the default route.
"""

import ctypes
import fcntl
import os
import socket
import struct
import sys

SIOCADDRT, SIOCSIFFLAGS, UP = 0x890B, 0x8914, 1


def main():
    device, anywhere = ctypes.create_string_buffer(b"lo"), struct.pack("H14x", socket.AF_INET)
    route = struct.pack("L16s16s16sHhLPhPLLH0L", 0, *[anywhere] * 3, UP, 0, 0, 0, 0, ctypes.addressof(device), 0, 0, 0)
    with socket.socket() as handle:
        fcntl.ioctl(handle, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", UP))
        fcntl.ioctl(handle, SIOCADDRT, route)
    os.execvp(sys.argv[1], sys.argv[1:])


if __name__ == "__main__":
    main()
