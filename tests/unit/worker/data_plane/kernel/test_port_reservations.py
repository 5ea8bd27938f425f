"""Who has a port that a service wants."""

import os
import socket
from contextlib import closing
from pathlib import Path

from testkit.ports import free_port
from worker.data_plane.kernel.port_reservations import PortReservations, _find_descriptor, find_port_owners
from worker.data_plane.plan.port_elements import PortSettings, build_port_group
from worker.data_plane.plan.published_ports import PublishedPort

_COMM = Path("/proc/self/comm")


def test_a_program_is_named_though_the_kernel_cut_its_name_within_a_letter() -> None:
    """It keeps fifteen bytes. Such a program at a published port ended the daemon."""
    before = _COMM.read_bytes()
    _COMM.write_bytes("my数据库服务器".encode())
    try:
        with socket.create_server(("127.0.0.1", 0)) as server:
            assert find_port_owners("tcp", server.getsockname()[1], "127.0.0.1") == [
                f"my数据库服\ufffd (process {os.getpid()})"
            ]
    finally:
        _COMM.write_bytes(before)


def test_descriptors_are_scanned_once_per_socket():
    with socket.create_server(("127.0.0.1", 0)) as server:
        port, scans = server.getsockname()[1], _find_descriptor.cache_info().misses
        owners = find_port_owners("tcp", port, "127.0.0.1")
        assert find_port_owners("tcp", port, "127.0.0.1") == owners != []
        assert _find_descriptor.cache_info().misses == scans + 1
        with server.dup():
            server.close()
            assert find_port_owners("tcp", port, "127.0.0.1") == owners


def test_ssh_server_on_one_address_leaves_the_others_to_the_service():
    number = free_port("")
    port = PublishedPort(protocol="tcp", port=number, target=22)
    with closing(PortReservations(None)) as reservations:
        conflicts = reservations.apply(
            [port], frozenset({("127.0.0.1", number), ("::1", number)}), recheck=False
        )
        reservations.listen()
        assert (conflicts.in_use, conflicts.in_use_at) == ({}, {("127.0.0.1", "tcp", number)})
        assert not reservations.ipv6_listeners
        socket.create_server(("127.0.0.1", number)).close()


def test_ssh_is_not_rejected_for_a_port_on_the_address_of_another_node():
    port = PublishedPort(protocol="tcp", port=2222, target=22, host_ip="203.0.113.9")
    with closing(PortReservations(None)) as reservations:
        conflicts = reservations.apply([port], frozenset({("", 2222)}), recheck=False)
    assert "held" not in build_port_group([port], PortSettings(conflicts=conflicts)).elements
