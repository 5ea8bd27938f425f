"""A task's sockets, read as the kernel prints them."""

import os
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from shoal_common.api.network.port_mismatch import PortMismatch, find_port_mismatch
from testkit.assertions import mentions
from worker.data_plane.kernel.connections import (
    BoundSocket,
    TcpSocket,
    count_inbound_connections,
    find_open_ports,
    iter_proc_listeners,
    iter_tcp_listeners,
    list_tcp_sockets,
    parse_bound_sockets,
    parse_tcp_table,
    summarize_listeners,
)

HEADER = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n"
TCP = HEADER + (
    "   0: 00000000:1F40 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 1 1 0 100 "
    "0 0 10 0\n"
    "   1: 0100007F:0050 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 1 1 0 100 "
    "0 0 10 0\n"
    "   2: 0201000A:1F40 0900630A:9C40 01 00000000:00000000 00:00000000 00000000     0        0 1 1 0 100 "
    "0 0 10 0\n"
    "   3: 0201000A:9C41 0900630A:0050 01 00000000:00000000 00:00000000 00000000     0        0 1 1 0 100 "
    "0 0 10 0\n"
)
TCP6 = HEADER + (
    "   0: 00000000000000000000000000000000:01BB 00000000000000000000000000000000:0000 0A 0:0 00:0 0 0 0 "
    "1 1 0 100 0 0 10 0\n"
    "   1: 00000000000000000000000001000000:2328 00000000000000000000000000000000:0000 0A 0:0 00:0 0 0 0 "
    "1 1 0 100 0 0 10 0\n"
    "   2: 0000000000000000FFFF00000201000A:01BB 0000000000000000FFFF00000900630A:9C40 01 0:0 00:0 0 0 0 "
    "1 1 0 100 0 0 10 0\n"
)
SOCKETS = [*parse_tcp_table(TCP), *parse_tcp_table(TCP6)]


def test_what_listens_on_loopback_alone_is_not_reached_by_others() -> None:
    assert summarize_listeners(SOCKETS).ports == {8000, 443}


def test_connections_that_others_opened_are_counted_and_its_own_are_not() -> None:
    assert count_inbound_connections(["10.0.1.2"], SOCKETS) == 2


def test_who_waits_at_a_port_and_at_which_address() -> None:
    tcp = HEADER + (
        "   0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 77 1 "
        "0 100 0 0 10 0\n"
        "   1: 0201000A:1F90 0900630A:9C40 01 00000000:00000000 00:00000000 00000000     0        0 78 1 "
        "0 100 0 0 10 0\n"
    )
    tcp6 = HEADER + (
        "   0: 00000000000000000000000000000000:1F90 00000000000000000000000000000000:0000 0A 0:0 "
        "00:0 0 0 0 79 1 0 0\n"
    )
    assert [(one.address, one.inode) for one in parse_bound_sockets(tcp, v6=False, tcp=True, port=8080)] == [
        ("127.0.0.1", 77)
    ]
    assert [(one.address, one.inode) for one in parse_bound_sockets(tcp6, v6=True, tcp=True, port=8080)] == [
        ("::", 79)
    ]
    assert list(parse_bound_sockets(tcp, v6=False, tcp=True, port=80)) == []


def test_the_kernel_tells_by_netlink_what_it_prints() -> None:
    with ExitStack() as opened:
        v4 = opened.enter_context(socket.create_server(("0.0.0.0", 0)))
        v6 = opened.enter_context(
            socket.create_server(("::", 0), family=socket.AF_INET6, dualstack_ipv6=True)
        )
        opened.enter_context(socket.create_server(("127.0.0.1", 0)))
        for server in (v4, v6):
            opened.enter_context(socket.create_connection(("127.0.0.1", server.getsockname()[1])))
        ports = {server.getsockname()[1] for server in (v4, v6)}

        def ours(sockets: list[TcpSocket]) -> list[tuple[str, int, str, str]]:
            """Others open and close theirs meanwhile."""
            return sorted(
                (one.address, one.port, one.remote, one.state) for one in sockets if one.port in ports
            )

        printed = [
            one
            for table in ("tcp", "tcp6")
            for one in parse_tcp_table(Path("/proc/self/net", table).read_text())
        ]
        assert ours(list_tcp_sockets(os.getpid())) == ours(printed)
        assert ports <= summarize_listeners(list_tcp_sockets(os.getpid(), listeners_only=True)).ports


def test_listener_has_its_address_and_inode_in_both_sources() -> None:
    with socket.create_server(("127.0.0.2", 0)) as server:
        bound = BoundSocket(address="127.0.0.2", inode=os.fstat(server.fileno()).st_ino)
        for source in (iter_tcp_listeners, iter_proc_listeners):
            # A listing can skip an entry while another process closes a socket.
            assert any((server.getsockname()[1], bound) in source() for _ in range(5))


@pytest.mark.parametrize(
    ("bound", "is_open", "is_one_network"),
    [("0.0.0.0", True, False), ("10.0.1.2", True, True), ("10.0.2.2", False, False)],
)
def test_port_is_open_only_on_the_address_that_gets_the_traffic(
    bound: str, is_open: bool, is_one_network: bool
) -> None:
    listener = TcpSocket(address=bound, port=80, remote="0.0.0.0", state="0A")
    listeners = summarize_listeners([listener], "10.0.1.2", ["10.0.1.2", "10.0.2.2"])
    mismatch = find_port_mismatch([80], listeners, has_ipv6=False) or PortMismatch()
    assert (not mismatch.closed, bool(mismatch.network_note)) == (is_open, is_one_network)
    assert is_open or (mismatch.is_misconfigured and mentions(mismatch.message, bound, "10.0.1.2", "0.0.0.0"))


@pytest.mark.root
@pytest.mark.parametrize(
    ("bound", "is_dual_stack", "is_open"),
    [("0.0.0.0", False, True), ("127.0.0.2", False, False), ("::", True, True), ("::", False, False)],
)
def test_lookup_and_listing_agree_with_a_client(bound: str, is_dual_stack: bool, is_open: bool) -> None:
    family = socket.AF_INET6 if ":" in bound else socket.AF_INET
    with socket.create_server((bound, 0), family=family, dualstack_ipv6=is_dual_stack) as server:
        port, pid = server.getsockname()[1], os.getpid()
        with socket.socket() as client:
            assert (client.connect_ex(("127.0.0.3", port)) == 0) is is_open
        assert find_open_ports(pid, "127.0.0.3", [port]) == ({port} if is_open else set())
        # A listing can skip an entry while another process closes a socket.
        sockets = [found for _ in range(3) for found in list_tcp_sockets(pid, listeners_only=True)]
        assert (port in summarize_listeners(sockets, "127.0.0.3").ports) is is_open
