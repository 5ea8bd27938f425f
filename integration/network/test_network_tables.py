"""New connections while nftables changes under them, in one namespace: a packet that is under way must find a
backend too.
"""

import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import msgspec
import pytest

from testkit.netlab import Host, Lab
from testkit.plane_traffic import count_retransmissions
from testkit.waits import WAIT_TIMEOUT
from worker.data_plane.kernel.overlay import disable_bridge_ipv6
from worker.data_plane.kernel.rulesets import ManagedTable, TableChange, diff_tables
from worker.data_plane.plan.desired import NodeRules
from worker.data_plane.plan.object_names import ROUTING_MESH_DEVICE, TABLE, derive_mac, routing_mesh_address
from worker.data_plane.plan.published_ports import (
    PublishedPort,
    Topology,
)
from worker.data_plane.plan.tables import Table
from worker.data_plane.plan.vip import VipBackends, build_vip_table, build_vip_translation

pytestmark = [pytest.mark.root]

DURATIONS = pytest.mark.parametrize("seconds", [1.0, pytest.param(3.0, marks=pytest.mark.soak)])
"""With rules that overlook this, a connection misses within half a second, on two processors."""
OWN, VIP = "10.97.0.1", "10.97.0.100"
BACKENDS = tuple(f"10.97.0.{number}" for number in range(2, 7))
PORT, PUBLISHED = 8000, 8080
LINK = "10.96.0.0/20"
_BACKLOG = 65535
"""More than are opened before a thread that has to wait for a processor takes them up: a full queue would
lose first packets too.
"""
_PORTS = range(10000, 65536)
"""Of the client, each once: a port's second connection may meet what is left of its first at that backend,
and be tried again after 10 ms.

So it was for 5 of 208,000 while no table changed, with translation, and for none of 229,000 without; a packet
that is lost costs a second.
"""


def vips(*ready: str, affine: bool = False) -> Table:
    return build_vip_table({VIP: build_vip_translation(VIP, VipBackends(ready=ready, has_affinity=affine))})


def published(*local: str, affine: bool = False) -> Table:
    clients = {address: address for address in local} if affine else {}
    ports = [
        PublishedPort(protocol="tcp", port=PUBLISHED, target=PORT, local=local, affinity_backends=clients)
    ]
    return NodeRules().build_table(ports)


def reached_over_the_link(*others: int) -> Table:
    """With so many nodes on the link beside this one."""
    ports = [PublishedPort(protocol="tcp", port=PUBLISHED, target=PORT, local=BACKENDS)]
    places = Topology(
        mesh_address_by_number={number: routing_mesh_address(LINK, number) for number in others}
    )
    return NodeRules(topology=places).build_table(ports)


@pytest.fixture
def host() -> Iterator[Host]:
    """The backends' addresses are its own, and a server answers at each."""
    with Lab("tables") as lab, ExitStack() as stack:
        made = lab.host("one", f"{OWN}/24")
        made.run("sysctl", "-qw", f"net.core.somaxconn={_BACKLOG}")
        for address in BACKENDS:
            made.run("ip", "addr", "add", f"{address}/32", "dev", "lo")
        made.run("ip", "route", "add", f"{VIP}/32", "dev", "lo", "src", OWN)
        for address in BACKENDS:
            serve(stack, made, address)
        yield made


def hang_up(client: socket.socket) -> None:
    client.close()


def echo(client: socket.socket) -> None:
    """In a thread of its own, until the client closes."""

    def answer() -> None:
        with client, suppress(OSError):
            while asked := client.recv(1000):
                client.sendall(asked)

    threading.Thread(target=answer, daemon=True).start()


def serve(
    stack: ExitStack, host: Host, address: str, take: Callable[[socket.socket], None] = hang_up
) -> None:
    """Until the stack is closed."""
    with host.inside():
        listener = stack.enter_context(socket.create_server((address, PORT), backlog=_BACKLOG))

    def answer() -> None:
        while True:
            try:
                take(listener.accept()[0])
            except OSError:
                return

    stack.callback(lambda: listener.shutdown(socket.SHUT_RDWR))
    threading.Thread(target=answer, daemon=True).start()


class Hammer(threading.Thread):
    """Opens one connection after the other; `failed` is how one did not get to a backend."""

    def __init__(self, host: Host, address: str, port: int) -> None:
        super().__init__(daemon=True)
        self._host = host
        self._to = (address, port)
        self._over = threading.Event()
        self.register_stream = 0
        self.failed = ""

    def run(self) -> None:
        with self._host.inside():
            for port in _PORTS:
                if self._over.is_set() or self.failed:
                    return
                with socket.socket() as client:
                    client.settimeout(WAIT_TIMEOUT)
                    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    client.bind((OWN, port))
                    try:
                        client.connect(self._to)
                    except OSError as failed:
                        self.failed = repr(failed)
                    self.register_stream += 1
                    if count_retransmissions(client):
                        self.failed = "its first packet was lost"

    def stop(self) -> None:
        self._over.set()
        self.join()


def change_to(*tables: Table) -> Callable[[ManagedTable], None]:
    def change(held: ManagedTable) -> None:
        for table in tables:
            held.apply(table, recheck=False)

    return change


def replace(*tables: Table) -> Callable[[ManagedTable], None]:
    """As when another program has committed something."""

    def change(held: ManagedTable) -> None:
        held.run("add table ip others\ndelete table ip others\n")
        for table in tables:
            held.apply(table, recheck=True)

    return change


@pytest.mark.parametrize(
    ("address", "port", "first", "change"),
    [
        (VIP, PORT, vips(*BACKENDS), change_to(vips(*BACKENDS[1:]), vips(*BACKENDS))),
        (VIP, PORT, vips(*BACKENDS), change_to(vips(*BACKENDS[:1]), vips(*BACKENDS))),
        (VIP, PORT, vips(*BACKENDS), change_to(vips(*BACKENDS, affine=True), vips(*BACKENDS))),
        (VIP, PORT, vips(*BACKENDS), replace(vips(*BACKENDS))),
        (OWN, PUBLISHED, published(*BACKENDS), change_to(published(*BACKENDS[1:]), published(*BACKENDS))),
        (
            OWN,
            PUBLISHED,
            published(*BACKENDS),
            change_to(published(*BACKENDS[:2], affine=True), published(*BACKENDS[:1], affine=True)),
        ),
        (OWN, PUBLISHED, published(*BACKENDS), change_to(published(*BACKENDS[-1:]), published(*BACKENDS))),
        (OWN, PUBLISHED, published(*BACKENDS), replace(published(*BACKENDS))),
    ],
    ids=[
        "backend",
        "size",
        "affinity",
        "replaced",
        "port",
        "port's affinity",
        "port's size",
        "port replaced",
    ],
)
@DURATIONS
def test_no_connection_misses_while_its_table_changes(
    *,
    seconds: float,
    host: Host,
    address: str,
    port: int,
    first: Table,
    change: Callable[[ManagedTable], None],
) -> None:
    held = ManagedTable(str(Path("/run/netns") / host.name))
    try:
        held.apply(first, recheck=False)
        hammer = Hammer(host, address, port)
        hammer.start()
        until = time.monotonic() + seconds
        while (time.monotonic() < until or hammer.register_stream < 100) and not hammer.failed:
            change(held)
        hammer.stop()
        assert not hammer.failed
    finally:
        held.close()


class Keeper(threading.Thread):
    """Asks over one connection, again and again; `failed` is why it could not go on."""

    def __init__(self, host: Host) -> None:
        super().__init__(daemon=True)
        self._host = host
        self._over = threading.Event()
        self.answers = 0
        self.failed = ""

    def run(self) -> None:
        with self._host.inside():
            client = socket.create_connection((OWN, PUBLISHED), timeout=WAIT_TIMEOUT)
        with client:
            try:
                while not self._over.is_set():
                    client.sendall(b"?")
                    if not client.recv(1):
                        raise ConnectionError("closed")
                    self.answers += 1
            except OSError as failed:
                self.failed = repr(failed)

    def stop(self) -> None:
        self._over.set()
        self.join()


@DURATIONS
def test_no_open_connection_breaks_while_other_nodes_join_and_leave(seconds: float) -> None:
    """The packets of a connection from another node belong to that node's zone: one that is not put into it
    is unknown, and is reset.

    A packet meets a rule that is being replaced too seldom to count on it (within 12 s in two runs of three),
    so none may be replaced.
    """
    few, more = reached_over_the_link(2), reached_over_the_link(2, 3)
    for before, after in ((few, more), (more, few)):
        steps = diff_tables(before, after)
        assert not isinstance(steps, str) or all(
            line.split()[1] == "element" for line in steps.splitlines()
        ), steps
    with Lab("zones") as lab, ExitStack() as stack:
        here, there = lab.host("one", f"{OWN}/24"), lab.host("two", "10.97.0.50/24")
        here.run("ip", "link", "set", "eth0", "down")
        here.run("ip", "link", "set", "eth0", "name", ROUTING_MESH_DEVICE, "up")
        there.run("ip", "link", "set", "eth0", "address", derive_mac(routing_mesh_address(LINK, 2)))
        for address in BACKENDS:
            here.run("ip", "addr", "add", f"{address}/32", "dev", "lo")
            serve(stack, here, address, echo)
        held = ManagedTable(str(here.namespace))
        stack.callback(held.close)
        held.apply(few, recheck=False)
        keepers = [Keeper(there) for _ in range(4)]
        for keeper in keepers:
            keeper.start()
        until = time.monotonic() + seconds
        while (time.monotonic() < until or min(keeper.answers for keeper in keepers) < 100) and not any(
            keeper.failed for keeper in keepers
        ):
            held.apply(more, recheck=False)
            held.apply(few, recheck=False)
        for keeper in keepers:
            keeper.stop()
        assert not [keeper.failed for keeper in keepers if keeper.failed]


STEPS = [
    vips(*BACKENDS),
    vips(*BACKENDS[1:], affine=True),
    vips(*BACKENDS[1:3], affine=True),
    vips(*BACKENDS[2:3]),
    vips(),
    build_vip_table(
        {VIP: build_vip_translation(VIP, VipBackends(ready=BACKENDS))},
        {"10.98.0.1": build_vip_translation("10.98.0.1", VipBackends(ready=BACKENDS[:2]))},
    ),
    build_vip_table(
        {VIP: build_vip_translation(VIP, VipBackends(ready=BACKENDS[:2]))},
        {"10.98.0.1": build_vip_translation("10.98.0.1", VipBackends(ready=BACKENDS))},
    ),
]


def words(held: ManagedTable) -> list[str]:
    """The table as nft shows it, in no order."""
    shown = held.run(f"list table ip {TABLE}")
    for mark in ("elements = {", "}", "\n"):
        shown = shown.replace(mark, ",")
    return sorted(" ".join(part.split()) for part in shown.split(",") if part.strip())


def test_what_the_kernel_is_told_of_elements_is_what_the_library_would_have_told_it(host: Host) -> None:
    held = ManagedTable(str(Path("/run/netns") / host.name))
    plain = 0
    try:
        for before, after in zip([None, *STEPS, *STEPS[::-1]], [*STEPS, *STEPS[::-1], STEPS[0]], strict=True):
            plain += not isinstance(diff_tables(before, after), str)
            held.apply(after, recheck=False)
            found = words(held)
            held.run(f"delete table ip {TABLE}")  # and whole, by the library
            assert held.apply(msgspec.structs.replace(after), recheck=True) is TableChange.CREATED
            assert found == words(held)
        assert plain >= 6, "of the steps that change no chain"
    finally:
        held.close()


def test_after_somebody_elses_commit_the_next_look_programs_all_of_it_again(host: Host) -> None:
    held = ManagedTable(str(Path("/run/netns") / host.name))
    try:
        held.apply(vips(*BACKENDS[:2], affine=True), recheck=False)
        whole = words(held)
        held.run(f"flush chain ip {TABLE} c_refuse")
        held.apply(vips(*BACKENDS[1:3], affine=True), recheck=False)
        held.apply(vips(*BACKENDS[:2], affine=True), recheck=False)
        assert words(held) != whole, "nobody has looked yet"
        held.apply(vips(*BACKENDS[:2], affine=True), recheck=True)
        assert words(held) == whole
    finally:
        held.close()


def test_a_sandbox_that_takes_answers_for_127_0_0_1_takes_nothing_else_from_or_to_there() -> None:
    with Lab("local") as lab, ExitStack() as stack:
        sandbox, neighbour = lab.host("one", f"{OWN}/24"), lab.host("two", "10.97.0.50/24")
        for host in (sandbox, neighbour):
            host.run("sh", "-c", "echo 1 > /proc/sys/net/ipv4/conf/eth0/route_localnet")
        neighbour.run("ip", "addr", "del", "127.0.0.1/8", "dev", "lo")
        neighbour.run("ip", "addr", "add", "127.0.0.2/32", "dev", "eth0")
        neighbour.run("ip", "route", "add", "127.0.0.1", "via", OWN)
        with sandbox.inside():
            listener = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        listener.bind(("", PORT))
        listener.settimeout(WAIT_TIMEOUT)

        def heard() -> list[bytes]:
            """Up to the one that may come, which is sent last."""
            for source, to in (("10.97.0.50", "127.0.0.1"), ("127.0.0.2", OWN), ("10.97.0.50", OWN)):
                with neighbour.inside():
                    sender = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
                with sender:
                    sender.bind((source, 0))
                    sender.sendto(f"{source} {to}".encode(), (to, PORT))
            found = [listener.recv(100)]
            while found[-1] != f"10.97.0.50 {OWN}".encode():
                found.append(listener.recv(100))
            return found

        assert len(heard()) == 3, "without our rules all of them come"
        held = ManagedTable(str(sandbox.namespace))
        stack.callback(held.close)
        held.apply(build_vip_table(), recheck=False)
        assert len(heard()) == 1


def test_from_an_internal_network_only_the_name_server_of_the_host_is_reached() -> None:
    """Though its containers have a default route, as with Docker 20.10.

    The host reaches them all the same.
    """
    web = PublishedPort(protocol="tcp", port=PUBLISHED, target=PORT, local=("192.0.2.2",))
    with Lab("inner") as lab, ExitStack() as stack:
        node, task = lab.host("one", f"{OWN}/24"), lab.host("two", "10.97.0.50/24")
        node.run(
            "sh",
            "-ec",
            "ip link set eth0 down; ip link set eth0 name sb-inner up; ip link add wan type veth peer "
            "name world",
        )
        node.run(
            "sh",
            "-ec",
            "ip addr add 192.0.2.1/24 dev wan; ip addr add 192.0.2.2/32 dev lo; ip link set wan up; ip "
            "link set world up",
        )
        node.run("sh", "-ec", "echo 1 > /proc/sys/net/ipv4/ip_forward")
        task.run("ip", "route", "add", "default", "via", OWN)
        serve(stack, node, "0.0.0.0")
        serve(stack, task, "10.97.0.50")

        def reached(host: Host, address: str, port: int) -> str:
            with host.inside(), socket.socket() as client:
                client.settimeout(WAIT_TIMEOUT)
                try:
                    client.connect((address, port))
                except OSError as refused:
                    return refused.strerror
            return "yes"

        def table(*internal: str) -> Table:
            places = Topology(
                subnets=("10.97.0.0/24",), gateways={OWN: "sb-inner"}, internal_bridges=internal
            )
            return NodeRules(topology=places, bridges=("sb-inner",)).build_table([web])

        held = ManagedTable(str(node.namespace))
        stack.callback(held.close)
        here = [(OWN, PORT), ("192.0.2.1", PORT), (OWN, PUBLISHED), ("192.0.2.1", PUBLISHED)]
        held.apply(table(), recheck=False)
        assert [reached(task, *at) for at in here] == ["yes"] * 4, "without our rules"
        held.apply(table("sb-inner"), recheck=False)
        assert [reached(task, *at) for at in (*here, ("192.0.2.9", PORT))] == ["Network is unreachable"] * 5
        assert reached(task, OWN, 53) == "Connection refused", (
            "by the host itself: here no name server listens"
        )
        assert reached(node, "10.97.0.50", PORT) == "yes"
        with node.inside():
            disable_bridge_ipv6(["sb-inner", "sb-missing"])
        assert "inet6" not in node.run("ip", "addr", "show", "dev", "sb-inner"), (
            "nor is the host reached by a link-local address"
        )
