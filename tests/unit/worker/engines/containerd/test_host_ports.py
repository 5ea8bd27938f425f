"""A port of the host is a container's, or another program's, and never taken from one by the other."""

import socket
from collections.abc import Iterator, Mapping

import pytest

from testkit.ports import free_port
from worker.engines.containerd.host_ports import PortSockets
from worker.engines.containerd.network_plan import HostPort

HERE = "127.0.0.1"


@pytest.fixture
def sockets() -> Iterator[PortSockets]:
    made = PortSockets()
    yield made
    made.sync(())


def port(published: int, host_ip: str = HERE, protocol: str = "tcp") -> HostPort:
    return HostPort(
        container_id="c1",
        protocol=protocol,
        published=published,
        address="10.1.0.2",
        target=80,
        host_ip=host_ip,
    )


def test_what_another_program_has_stays_its_own(sockets: PortSockets) -> None:
    with socket.create_server((HERE, 0)) as other:
        taken = port(other.getsockname()[1])
        assert sockets.sync([taken]) == {taken: "address already in use"}
    assert sockets.sync([taken]) == {}


@pytest.mark.parametrize(("protocol", "kind"), [("tcp", socket.SOCK_STREAM), ("udp", socket.SOCK_DGRAM)])
def test_other_programs_hear_that_it_is_taken_until_it_is_free(
    sockets: PortSockets, protocol: str, kind: int
) -> None:
    number = free_port(HERE)
    assert sockets.sync([port(number, protocol=protocol)]) == {}
    sockets.listen()
    with socket.socket(socket.AF_INET, kind) as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, int(protocol == "tcp"))
        with pytest.raises(OSError, match="already in use"):
            other.bind((HERE, number))
        sockets.sync(())
        other.bind((HERE, number))


def test_an_address_that_is_not_here_now_may_come_later(sockets: PortSockets) -> None:
    assert sockets.sync([port(80, "192.0.2.1")]) == {}


def test_somebody_carries_on_what_comes_by_ipv6(sockets: PortSockets) -> None:
    told = list[Mapping[int, socket.socket]]()
    sockets.relay_ipv6 = told.append
    number = free_port("")
    sockets.sync([port(number, host_ip="")])
    sockets.listen()
    sockets.sync(())
    sockets.listen()
    assert [list(one) for one in told] == [[number] if socket.has_dualstack_ipv6() else [], []]
    for one in told[0].values():
        one.close()
