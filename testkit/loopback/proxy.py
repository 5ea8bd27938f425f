"""Shoal's userspace proxy, listening on its node's loopback address instead of on all addresses."""

import errno
import os
import socket
from unittest.mock import patch

from shoal_common.kernel.ports import bind_port
from testkit.loopback import ADDRESS_VARIABLE
from worker.data_plane.userspace.__main__ import main


def _bind_on_node(family: socket.AddressFamily, protocol: str, host_ip: str, port: int) -> socket.socket:
    address = os.environ[ADDRESS_VARIABLE]
    if family != socket.AF_INET or host_ip not in ("", address):
        raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
    return bind_port(family, protocol, address, port)


if __name__ == "__main__":
    with patch("worker.data_plane.userspace.balancer.bind_port", _bind_on_node):
        main()
