"""A task's sockets, read as the kernel prints them."""

import os
import socket
from contextlib import ExitStack
from pathlib import Path

from data_plane.kernel.connections import (
    BoundSocket,
    TcpSocket,
    count_inbound_connections,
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
