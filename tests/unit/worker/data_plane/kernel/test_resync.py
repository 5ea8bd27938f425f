"""A recheck repairs any damage in a real kernel, and neither reloads nor reads back what is intact."""

import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest
from msgspec.structs import replace

from shoal_common.kernel.netlink import Netlink
from shoal_common.kernel.netns import enter_new_netns
from shoal_common.kernel.rtnetlink import list_routing_rules
from testkit.waits import wait_until
from worker.data_plane.kernel import tap
from worker.data_plane.kernel.change_monitor import ChangeMonitor, NeighborWatch
from worker.data_plane.kernel.overlay import TunnelDevices
from worker.data_plane.kernel.reconcile import KernelReconciler
from worker.data_plane.kernel.return_paths import ReturnPaths
from worker.data_plane.kernel.rulesets import ManagedTable, TableChange
from worker.data_plane.plan.desired import KernelPlan, Tunnel
from worker.data_plane.plan.marks import ROUTING_PRIORITY, node_mark, routing_table_id
from worker.data_plane.plan.object_names import ROUTING_MESH_DEVICE as MESH
from worker.data_plane.plan.object_names import (
    ROUTING_MESH_IPV6_SUBNET,
    TABLE,
    derive_mac,
    routing_mesh_address,
    tap_name_for,
)
from worker.data_plane.plan.routing_rules import PRIORITIES
from worker.data_plane.plan.tables import Chain, NftSet, Table
from worker.data_plane.plan.vip import VipBackends, build_vip_table, build_vip_translation

pytestmark = pytest.mark.root


def run(script: str) -> str:
    return subprocess.run(("sh", "-ec", script), check=True, capture_output=True, text=True).stdout


@pytest.fixture(autouse=True)
def stack() -> Iterator[ExitStack]:
    with enter_new_netns(), ExitStack() as stack:
        yield stack


class CountingNetlink(Netlink):
    """Counts the requests that change something, and the dumps of neighbor and FDB entries."""

    changes = entry_dumps = 0

    def execute(self, *requests):
        self.changes += len(requests)
        super().execute(*requests)

    def dump(self, kind, body):
        self.entry_dumps += kind == 30
        return super().dump(kind, body)


@pytest.fixture
def netlink(stack) -> CountingNetlink:
    return stack.enter_context(closing(CountingNetlink()))


def shrink(events: socket.socket) -> None:
    events.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)


# -- nftables ------------------------------------------------------------------------------------------------
def build_table(family: str, ipv6: Table | None = None) -> Table:
    chains = {"input": Chain(hook="type filter hook input priority 0", rules=("tcp dport @ports drop",))}
    sets = {"ports": NftSet(type="inet_service", elements={"1": "", "2": ""})}
    return Table(family=family, name=TABLE, chains=chains | {"spare": Chain()}, sets=sets, ipv6=ipv6)


RULES = build_table("ip", build_table("ip6"))
ENGINE_COMMITS = "for n in 1 2 3 4 5 6; do nft add rule ip filter DOCKER tcp dport $n accept; done"
TABLE_DAMAGE = (
    f"nft delete table ip {TABLE}",
    f"nft delete table ip6 {TABLE}",
    f"nft delete chain ip {TABLE} spare",
    f"nft flush chain ip {TABLE} input",
    f"nft insert rule ip {TABLE} input accept",
    f"nft chain ip {TABLE} input '{{ policy drop; }}'",
    f"nft delete element ip {TABLE} ports '{{ 1 }}'",
    f"nft add element ip6 {TABLE} ports '{{ 3 }}'",
    f"nft add table ip {TABLE} '{{ flags dormant; }}'",
    f"nft 'add rule ip filter DOCKER accept; flush set ip {TABLE} ports; add rule ip filter DOCKER accept'",
    "nft flush ruleset",
)


@pytest.fixture
def table(stack) -> ManagedTable:
    run("nft 'add table ip filter; add chain ip filter DOCKER'")
    return stack.enter_context(closing(ManagedTable(None, is_shared=True)))


@pytest.mark.slow
@pytest.mark.parametrize("events", ["complete", "overflowing", "missed"])
def test_recheck_repairs_the_table(table, events):
    def show() -> str:
        return table.run(f"list table ip {TABLE}") + table.run(f"list table ip6 {TABLE}")

    table.apply(RULES, recheck=False)
    intact, watch = show(), table._watch._socket
    for damage in TABLE_DAMAGE:
        if events == "overflowing":
            shrink(watch)
            damage = f"{ENGINE_COMMITS}; {damage}"  # noqa: PLW2901
        if events == "missed":
            watch.setsockopt(270, 2, 7)  # NETLINK_DROP_MEMBERSHIP
        run(damage)
        watch.setsockopt(270, 1, 7)
        run("nft add table ip passing; nft delete table ip passing")
        table.apply(RULES, recheck=True)
        assert show() == intact, damage


def test_engine_commits_cause_no_reload_even_after_an_overflow(table):
    table.apply(RULES, recheck=False)
    shrink(table._watch._socket)
    run(ENGINE_COMMITS)
    assert table.apply(RULES, recheck=True) is TableChange.REPLACED
    run("nft add rule ip filter DOCKER accept")
    assert table.apply(RULES, recheck=True) is TableChange.INCREMENTAL


def test_new_base_chain_causes_a_reload_so_that_shoals_chains_run_first(table):
    table.apply(RULES, recheck=False)
    run("nft add chain ip filter INPUT '{ type filter hook input priority 0; }'")
    assert table.apply(RULES, recheck=True) is TableChange.REPLACED


def test_update_between_foreign_commits_keeps_only_their_damage_for_the_recheck(table):
    def build(*ready: str) -> Table:
        return build_vip_table({"10.0.1.9": build_vip_translation("10.0.1.9", VipBackends(ready=ready))})

    first, second = build("10.0.1.2", "10.0.1.3"), build("10.0.1.3", "10.0.1.4")
    table.apply(first, recheck=False)
    run(ENGINE_COMMITS)
    table.apply(second, recheck=False)
    assert "10.0.1.4" in table.run(f"list table ip {TABLE}")
    assert table.apply(second, recheck=True) is TableChange.INCREMENTAL
    run(f"nft flush chain ip {TABLE} c_refuse")
    table.apply(first, recheck=False)
    run(ENGINE_COMMITS)
    assert table.apply(first, recheck=True) is TableChange.REPLACED


# -- Forwarding entries --------------------------------------------------------------------------------------
def build_paths(*numbers: int) -> dict[int, str]:
    return {number: routing_mesh_address("10.96.0.0/20", number) for number in numbers}


def build_mesh(*numbers: int) -> dict[str, Tunnel]:
    tunnel = Tunnel(
        key=MESH, device=MESH, vni=1, local="", port=4789, mtu=1450, address="10.96.0.1", prefix=20
    )
    entries = {address: f"192.0.2.{number}" for number, address in build_paths(*numbers).items()}
    return {MESH: replace(tunnel, entries=entries, ipv6_subnet=ROUTING_MESH_IPV6_SUBNET)}


ENTRY_DAMAGE = (
    f"bridge fdb del {derive_mac('10.96.0.2')} dev {MESH}",
    f"bridge fdb replace {derive_mac('10.96.0.2')} dev {MESH} dst 192.0.2.99",
    f"bridge fdb add 02:00:0a:60:00:02 dev {MESH} dst 192.0.2.2",
    f"ip neigh del 10.96.0.2 dev {MESH}",
    f"ip neigh replace 10.96.0.2 dev {MESH} lladdr 02:00:00:00:00:01",
    f"ip neigh change 10.96.0.2 dev {MESH} lladdr {derive_mac('10.96.0.2')} nud stale",
    f"ip neigh add 10.96.0.99 dev {MESH} lladdr {derive_mac('10.96.0.99')}",
    f"ip -6 neigh flush dev {MESH} nud permanent",
    f"ip neigh add fd00::a60:2 dev {MESH} lladdr {derive_mac('10.96.0.2')}",
    f"ip link set {MESH} down; ip link set {MESH} up",
    f"ip link del {MESH}",
)
NEIGHBOR_NOISE = "for n in 1 2 3 4 5 6; do ip neigh replace 192.0.2.$n dev other lladdr 02:00:00:00:00:$n; ip neigh del 192.0.2.$n dev other; done"


def show_entries() -> list[str]:
    return sorted(run(f"ip neigh show dev {MESH} nud permanent; bridge fdb show dev {MESH}").splitlines())


@pytest.mark.slow
@pytest.mark.parametrize("events", ["complete", "overflowing", "denied"])
def test_recheck_repairs_forwarding_entries(stack, netlink, events):
    run("ip link add other up type bridge")
    watch = stack.enter_context(closing(NeighborWatch(None)))
    if events == "denied":
        watch._socket.setsockopt(270, 2, 3)  # NETLINK_DROP_MEMBERSHIP
    devices, mesh = TunnelDevices(netlink, watch), build_mesh(2, 3)
    assert devices.apply(mesh, recheck=True) == {}
    intact = show_entries()
    assert len(intact) == 6
    for damage in ENTRY_DAMAGE:
        devices.apply(mesh, recheck=True)
        if events == "overflowing":
            shrink(watch._socket)
            run(NEIGHBOR_NOISE)
        run(damage)
        assert devices.apply(mesh, recheck=True) == {}
        assert show_entries() == intact, damage


def test_own_changes_and_other_devices_cause_no_read(stack, netlink):
    run("ip link add other up type bridge")
    devices = TunnelDevices(netlink, stack.enter_context(closing(NeighborWatch(None))))
    devices.apply(build_mesh(2, 3), recheck=True)
    netlink.entry_dumps = 0
    devices.apply(build_mesh(3, 4), recheck=False)
    run(NEIGHBOR_NOISE)
    devices.apply(build_mesh(3, 4), recheck=True)
    assert netlink.entry_dumps == 0
    assert [line for line in show_entries() if "10.96.0.4 " in line]
    assert not [line for line in show_entries() if derive_mac("10.96.0.2") in line]


# -- Routing rules -------------------------------------------------------------------------------------------
MANY = build_paths(*range(2, 40), 64, 1000, 4000)


def show_routing() -> list[str]:
    shown = run("for v in -4 -6; do ip $v rule; ip $v route show table all | grep ^default || true; done")
    return sorted(shown.splitlines())


def list_priorities(netlink: Netlink) -> set[int]:
    families = (socket.AF_INET, socket.AF_INET6)
    return {rule.priority for family in families for rule in list_routing_rules(netlink, PRIORITIES, family)}


def look_up_gateways(numbers, mark_base: int = 20) -> list[str]:
    # Other bits of the mark belong to other software.
    commands = "".join(f"route get 192.0.2.1 mark {node_mark(mark_base, number) | 1}\n" for number in numbers)
    return [line.split()[2] for line in run(f"ip -o -batch - <<END\n{commands}END").splitlines()]


@pytest.fixture
def paths(netlink) -> ReturnPaths:
    TunnelDevices(netlink).apply(build_mesh(), recheck=True)
    run("ip route add default via 10.96.15.254")
    return ReturnPaths(netlink)


@pytest.mark.parametrize("mark_base", [20, 8])
def test_shortcuts_route_each_mark_to_its_node_and_skip_no_later_rule(paths, netlink, mark_base):
    run(f"ip route add default via 10.96.15.253 table 7; ip rule add priority {PRIORITIES.stop} lookup 7")
    paths.apply(MANY, mark_base=mark_base, recheck=True)
    assert look_up_gateways([*MANY, 0, 41, 2000], mark_base) == [*MANY.values(), *["10.96.15.253"] * 3]
    netlink.execute(*(rule.delete_request() for rule in list_routing_rules(netlink, (ROUTING_PRIORITY,))))
    assert look_up_gateways(MANY, mark_base) == list(MANY.values())


def test_every_step_of_adding_and_removing_shortcuts_routes_correctly(paths, netlink):
    few = {number: MANY[number] for number in (2, 31, 32, 4000)}
    paths.apply(few, mark_base=20, recheck=True)
    execute, numbers = netlink.execute, tuple(few)

    def execute_and_look_up(*requests):
        for request in requests:
            execute(request)
            assert look_up_gateways([*numbers, 0]) == [*map(MANY.get, numbers), "10.96.15.254"]

    netlink.execute = execute_and_look_up
    paths.apply(MANY, mark_base=20, recheck=False)
    assert PRIORITIES[0] in list_priorities(netlink)
    paths.apply(few, mark_base=20, recheck=False)
    assert list_priorities(netlink) == {ROUTING_PRIORITY}


def test_joins_and_departures_leave_nothing_for_a_recheck(paths, netlink):
    untouched = show_routing()
    for numbers in (MANY, [*MANY, 96], range(32, 70), range(2, 70), range(2, 9), MANY, ()):
        paths.apply(build_paths(*numbers), mark_base=20, recheck=False, has_ipv6=True)
        netlink.changes = 0
        paths.apply(build_paths(*numbers), mark_base=20, recheck=True, has_ipv6=True)
        assert netlink.changes == 0, numbers
    assert show_routing() == untouched


@pytest.mark.slow
def test_recheck_repairs_rules_and_routes(paths):
    def recheck() -> None:
        for _ in range(2):  # The second one records that nothing needs repair.
            paths.apply(MANY, mark_base=20, recheck=True, has_ipv6=True)

    recheck()
    intact = show_routing()
    for damage in (
        *(f"ip rule del priority {priority}" for priority in (5281, 5282, 5283, 5284, 5348, 5349)),
        "ip -6 rule del priority 5284",
        f"ip rule add priority 5348 fwmark 7 lookup {routing_table_id(7)}",
        f"ip route flush table {routing_table_id(2)}",
        f"ip -6 route flush table {routing_table_id(2)}",
        f"ip route replace default via 10.96.0.9 table {routing_table_id(2)}",
        f"ip route add default via 10.96.0.9 table {routing_table_id(99)}",
    ):
        run(damage)
        assert show_routing() != intact, damage
        recheck()
        assert show_routing() == intact, damage


async def test_foreign_rule_among_the_shortcuts_is_noticed_and_obeyed(stack, paths, netlink):
    paths.apply(MANY, mark_base=20, recheck=True)
    monitor = stack.enter_context(closing(ChangeMonitor(None)))
    run("ip route add default via 10.96.15.253 table 7; ip rule add priority 5300 lookup 7")
    assert await monitor.wait_changed() == frozenset()
    paths.apply(MANY, mark_base=20, recheck=True)
    assert look_up_gateways([0, 4000]) == ["10.96.15.253"] * 2
    run("ip rule del priority 5300")
    paths.apply(MANY, mark_base=20, recheck=True)
    assert PRIORITIES[0] in list_priorities(netlink)


def test_purge_after_a_crash_removes_the_shortcuts(paths, netlink):
    paths.apply(MANY, mark_base=20, recheck=True, has_ipv6=True)
    with closing(KernelReconciler(None)) as kernel:
        kernel.clear(20)
    assert list_priorities(netlink) == set()


# -- Underlay ------------------------------------------------------------------------------------------------
def test_underlay_follows_links_routes_rules_and_peers(stack):
    kernel = stack.enter_context(closing(KernelReconciler(None)))
    run(
        "ip link add uplink up type veth peer name far; ip link set far up; ip addr add 192.0.2.1/24 dev uplink"
    )
    for change, mtu in (
        ("true", 1500),
        ("ip link set uplink mtu 1480", 1480),
        ("ip route add 192.0.2.2 dev uplink mtu 1400", 1400),
        (
            "ip route add 192.0.2.2 dev uplink mtu 1300 table 7; ip route add 192.0.2.3 dev uplink mtu 1200",
            1400,
        ),
        ("ip rule add lookup 7", 1300),
    ):
        run(change)
        assert kernel.find_underlay("192.0.2.1", ["192.0.2.2"]) == mtu, change
    assert kernel.find_underlay("192.0.2.1", ["192.0.2.2", "192.0.2.3"]) == 1200


def test_device_that_is_deleted_right_after_its_creation_is_retried(stack):
    class RacingNetlink(Netlink):
        is_racing = True

        def execute(self, *requests):
            super().execute(*requests)
            if requests and self.is_racing:
                self.is_racing = False
                run(f"ip link delete {MESH}")

    netlink, watch = (stack.enter_context(closing(item)) for item in (RacingNetlink(), NeighborWatch(None)))
    devices = TunnelDevices(netlink, watch)
    assert devices.apply(build_mesh(2), recheck=True)
    assert devices.apply(build_mesh(2), recheck=True) == {}


def learn_address(address: str, port: str) -> None:
    """The kernel tells the bridge about a port's carrier in the background, and refuses entries until then."""
    wait_until(lambda: "state forwarding" in run(f"bridge link show dev {port}"), what=f"{port} forwards")
    run(f"bridge fdb add {derive_mac(address)} dev {port} master dynamic")


def test_bridge_forgets_that_a_released_address_was_remote(netlink):
    """Otherwise, a local container that gets the address is unreachable until it sends a frame."""
    run("ip link add br0 up type bridge")
    entries = {"10.0.1.7": "10.99.0.2", "10.0.1.8": "10.99.0.2"}
    tunnel = Tunnel(key="n", device="sv-0123456789ab", vni=4097, local="", port=4789, mtu=1450, bridge="br0")
    devices = TunnelDevices(netlink)
    assert not devices.apply({tunnel.device: replace(tunnel, entries=entries)}, recheck=False)
    for address in entries:
        learn_address(address, tunnel.device)
    remaining = replace(tunnel, entries={"10.0.1.8": "10.99.0.2"})
    assert not devices.apply({tunnel.device: remaining}, recheck=False)
    assert [run("bridge fdb").count(derive_mac(address)) for address in entries] == [0, 2]


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
def test_bridge_forgets_that_a_local_address_was_behind_an_encrypted_tunnel(stack, restarts):
    run("ip link add br0 up type bridge")
    device, addresses = tap_name_for("n" * 25), ("10.0.1.7", "10.0.1.8")
    tunnel = Tunnel(key="n", device=device, vni=1, local="", port=1, mtu=1400, bridge="br0", encrypted=True)
    plan = KernelPlan(tunnels={device: tunnel}, node_table=RULES)
    tap.create_persistent(device)
    stack.callback(os.close, tap.attach(device))  # A port without a carrier has no entries.
    kernel = stack.enter_context(closing(KernelReconciler(None)))
    assert kernel.apply(plan, {}, recheck=True).is_complete
    for address in addresses:
        learn_address(address, device)
    if restarts:
        kernel = stack.enter_context(closing(KernelReconciler(None)))
    plan = replace(plan, addresses={"task": frozenset(addresses[:1])})
    assert kernel.apply(plan, {"task": (0, 1)}, recheck=restarts).is_complete
    assert [run("bridge fdb").count(derive_mac(address)) for address in addresses] == [0, 1]
