"""Allocation of node numbers, subnets, addresses and ports: uniqueness, stability and exhaustion."""

from ipaddress import ip_interface, ip_network

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from manager.allocator.plan import AllocationResult, plan
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.changes import Change, Put, Remove, TaskChange
from shoal_common.api.objects import Network, Node, NodeStatus, Service, Task
from shoal_common.api.reports import NodeDescription, TaskStatus
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    IPAM,
    EndpointSpec,
    IPAMConfig,
    NetworkAttachmentConfig,
    NetworkSpec,
    PortConfig,
    ServiceSpec,
    TaskSpec,
)
from shoal_common.api.states import Kind, NodeState, TaskState
from testkit.scale.work_counter import count_calls
from testkit.snapshots import apply_changes, new_cluster
from tests.unit.manager.assertions import assert_wording


def after(*changes: Change, snapshot: Snapshot = EMPTY_SNAPSHOT) -> Snapshot:
    for change in changes:
        snapshot = apply_changes(snapshot, change)
    return snapshot


def equipped(snapshot: Snapshot, **fields: object) -> Snapshot:
    """The snapshot after the plan was carried out, until it has nothing left to give."""
    last: dict[str, int] = {}
    for _ in range(50):
        done: AllocationResult = plan(snapshot, last_offsets=last, **fields)
        last = done.last_offsets
        if not done.changes:
            return snapshot
        snapshot = apply_changes(snapshot, *done.changes)
    raise AssertionError("the allocator never comes to rest")


def cluster(**fields: object) -> Put:
    return Put(object=new_cluster(**fields))


def network(
    network_id: str = "net1",
    *,
    name: str = "",
    subnet: str = "",
    ip_range: str = "",
    gateway: str = "",
    **fields: object,
) -> Put:
    ipam = IPAM(config=(IPAMConfig(subnet=subnet, ip_range=ip_range, gateway=gateway),)) if subnet else None
    return Put(object=Network(id=network_id, spec=NetworkSpec(name=name or network_id, ipam=ipam, **fields)))


def node(node_id: str, *subnets: str, addr: str = "", data_path_addr: str = "") -> Put:
    status = NodeStatus(state=NodeState.READY, addr=addr)
    return Put(
        object=Node(
            id=node_id,
            description=NodeDescription(subnets=subnets),
            status=status,
            data_path_addr=data_path_addr,
        )
    )


def service(
    service_id: str = "s1", *networks: str, ports: tuple[PortConfig, ...] = (), mode: str = ""
) -> Put:
    template = TaskSpec(
        networks=tuple(NetworkAttachmentConfig(target=one, aliases=("db",)) for one in networks)
    )
    spec = ServiceSpec(
        name=service_id, task_template=template, endpoint_spec=EndpointSpec(mode=mode, ports=ports)
    )
    return Put(object=Service(id=service_id, spec=spec))


def tasks(snapshot: Snapshot, count: int, service_id: str = "s1", first: int = 1) -> Snapshot:
    version = snapshot.services[service_id].template_version
    made = [
        Task(id=f"{service_id}-t{n:04}", service_id=service_id, template_version=version, slot=n)
        for n in range(first, first + count)
    ]
    return after(*(Put(object=one) for one in made), snapshot=snapshot)


def published(target: int, port: int = 0, protocol: str = "tcp", mode: str = "ingress") -> PortConfig:
    return PortConfig(protocol=protocol, target_port=target, published_port=port, publish_mode=mode)


# -- nodes ---------------------------------------------------------------------------------------------------
def test_nodes_get_the_lowest_free_numbers_and_keep_them() -> None:
    snapshot = equipped(after(cluster(), node("b"), node("a"), node("c")))
    assert {one.id: one.number for one in snapshot.nodes.values()} == {"a": 1, "b": 2, "c": 3}
    snapshot = equipped(after(Remove(kind=Kind.NODE, id="b"), node("d"), node("e"), snapshot=snapshot))
    assert {one.id: one.number for one in snapshot.nodes.values()} == {"a": 1, "c": 3, "d": 2, "e": 4}


# -- networks ------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("asked", "given"), [(("fd00::/64",), "10.0.0.0/24"), (("fd00::/64", "10.7.0.0/24"), "10.7.0.0/24")]
)
def test_ipv4_allocation_ignores_ipv6_subnets(asked: tuple[str, ...], given: str) -> None:
    ipam = IPAM(
        config=tuple(IPAMConfig(subnet=one, gateway="fd00::1" if ":" in one else "") for one in asked)
    )
    snapshot = equipped(
        after(cluster(), Put(object=Network(id="net1", spec=NetworkSpec(name="net1", ipam=ipam))))
    )
    assert (snapshot.networks["net1"].subnet, snapshot.networks["net1"].pending_reason) == (given, "")


def test_networks_get_subnets_of_the_pool_a_gateway_and_a_vni() -> None:
    snapshot = equipped(after(cluster(), network("net1"), network("net2")))
    one, two = snapshot.networks["net1"], snapshot.networks["net2"]
    assert (one.subnet, one.gateway, one.vni) == ("10.0.0.0/24", "10.0.0.1", 4097)
    assert (two.subnet, two.gateway, two.vni) == ("10.0.1.0/24", "10.0.1.1", 4098)


def test_ingress_subnet_is_large_enough_for_every_node_number() -> None:
    snapshot = equipped(after(cluster(), network("net1"), network("ing", ingress=True)))
    assert snapshot.networks["ing"].subnet == "10.0.0.0/20"
    assert snapshot.networks["net1"].subnet == "10.0.16.0/24"


def test_subnet_that_overlaps_a_host_network_is_skipped() -> None:
    nodes = (
        node("a", "10.0.0.0/23", "172.16.0.0/12", "0.0.0.0/0"),
        node("b", addr="10.0.2.7"),
        node("c", data_path_addr="10.0.3.9"),
        node("d", addr="10.0.4.1:2377"),
        node("e", "fd00::/8", addr="node-e"),
    )
    snapshot = equipped(after(cluster(), *nodes, network("net1")))
    assert snapshot.networks["net1"].subnet == "10.0.5.0/24"


def test_pools_are_used_in_order_and_exhaustion_is_reported() -> None:
    snapshot = equipped(
        after(
            cluster(default_addr_pool=("10.1.0.0/24", "10.2.0.0/24")),
            network("a"),
            network("b"),
            network("c"),
        )
    )
    assert [snapshot.networks[name].subnet for name in "abc"] == ["10.1.0.0/24", "10.2.0.0/24", ""]
    assert_wording("allocation", "address pools exhausted", snapshot.networks["c"].pending_reason)
    snapshot = equipped(after(Remove(kind=Kind.NETWORK, id="a"), snapshot=snapshot))
    assert (snapshot.networks["c"].subnet, snapshot.networks["c"].pending_reason) == ("10.1.0.0/24", "")


def test_requested_subnet_gateway_and_ip_range_are_used() -> None:
    snapshot = equipped(
        after(
            cluster(),
            network("net1", subnet="192.168.7.0/24", gateway="192.168.7.254", ip_range="192.168.7.128/30"),
        )
    )
    assert (snapshot.networks["net1"].subnet, snapshot.networks["net1"].gateway) == (
        "192.168.7.0/24",
        "192.168.7.254",
    )
    snapshot = equipped(tasks(after(service("s1", "net1", mode="dnsrr"), snapshot=snapshot), 5))
    given = [task.attachments[0].address for task in snapshot.tasks.values() if task.attachments]
    assert sorted(given) == [f"192.168.7.{last}/24" for last in (128, 129, 130, 131)]


def test_requested_subnet_that_overlaps_a_host_network_is_rejected() -> None:
    snapshot = equipped(
        after(cluster(), node("a", "192.168.0.0/16"), network("net1", subnet="192.168.7.0/24"))
    )
    assert snapshot.networks["net1"].subnet == ""
    assert_wording("allocation", "subnet overlaps", snapshot.networks["net1"].pending_reason)


# -- services ------------------------------------------------------------------------------------------------
def test_a_service_gets_a_virtual_address_on_each_of_its_networks() -> None:
    snapshot = equipped(after(cluster(), network("net1"), network("net2"), service("s1", "net1", "net2")))
    endpoint = snapshot.services["s1"].endpoint
    assert endpoint is not None
    assert [(vip.network_id, vip.addr) for vip in endpoint.virtual_ips] == [
        ("net1", "10.0.0.2/24"),
        ("net2", "10.0.1.2/24"),
    ]


def test_dnsrr_service_has_a_network_entry_without_a_vip() -> None:
    snapshot = equipped(after(cluster(), network("net1"), service("s1", "net1", mode="dnsrr")))
    endpoint = snapshot.services["s1"].endpoint
    assert endpoint is not None
    assert [(vip.network_id, vip.addr) for vip in endpoint.virtual_ips] == [("net1", "")]


def test_requested_ports_are_allocated_and_others_come_from_the_dynamic_range() -> None:
    snapshot = equipped(
        after(
            cluster(),
            service("s1", ports=(published(80, 8080), published(81), published(53, protocol="udp"))),
        )
    )
    endpoint = snapshot.services["s1"].endpoint
    assert endpoint is not None
    assert [(port.published_port, port.protocol) for port in endpoint.ports] == [
        (8080, "tcp"),
        (30000, "tcp"),
        (30000, "udp"),
    ]


def test_port_conflict_is_reported_until_the_port_is_released() -> None:
    snapshot = equipped(after(cluster(), service("s1", ports=(published(80, 8080),))))
    snapshot = equipped(tasks(after(service("s2", ports=(published(80, 8080),)), snapshot=snapshot), 1, "s2"))
    reason = "port '8080/tcp' is already in use by service 's1' (s1) as an ingress port"
    assert (snapshot.services["s2"].endpoint, snapshot.services["s2"].pending_reason) == (None, reason)
    waiting = snapshot.tasks["s2-t0001"]
    assert (waiting.state, waiting.status.err) == (TaskState.NEW, reason)
    snapshot = equipped(after(Remove(kind=Kind.SERVICE, id="s1"), snapshot=snapshot))
    assert (snapshot.services["s2"].pending_reason, snapshot.tasks["s2-t0001"].state) == (
        "",
        TaskState.PENDING,
    )


def test_two_services_that_ask_for_one_port_at_the_same_time_do_not_both_get_it() -> None:
    snapshot = equipped(
        after(
            cluster(),
            service("s1", ports=(published(80, 8080),)),
            service("s2", ports=(published(80, 8080),)),
        )
    )
    assert [bool(snapshot.services[name].endpoint) for name in ("s1", "s2")] == [True, False]


def test_service_update_keeps_existing_vips_and_dynamic_ports() -> None:
    snapshot = equipped(
        after(
            cluster(),
            network("net1"),
            network("net2"),
            service("s1", "net1", ports=(published(80), published(81))),
        )
    )
    before = snapshot.services["s1"]
    other = service("s1", "net1", "net2", ports=(published(82), published(81))).object
    snapshot = equipped(
        after(Put(object=replace(before, spec=other.spec), base=before.version), snapshot=snapshot)
    )
    endpoint = snapshot.services["s1"].endpoint
    assert before.endpoint is not None
    assert endpoint is not None
    assert endpoint.virtual_ips[0] == before.endpoint.virtual_ips[0]
    assert {port.target_port: port.published_port for port in endpoint.ports}[81] == 30001
    assert len({port.published_port for port in endpoint.ports}) == 2


def test_host_mode_ports_are_not_allocated_to_the_service() -> None:
    port = published(80, 8080, mode="host")
    snapshot = equipped(
        after(cluster(), service("s1", ports=(port,)), service("s2", ports=(port, published(81))))
    )
    assert snapshot.services["s1"].endpoint is None
    endpoint = snapshot.services["s2"].endpoint
    assert endpoint is not None
    assert [one.published_port for one in endpoint.ports] == [30000]


def test_service_without_networks_or_ports_gets_no_endpoint() -> None:
    snapshot = equipped(after(cluster(), service("s1")))
    assert snapshot.services["s1"].endpoint is None
    snapshot = equipped(tasks(snapshot, 1))
    assert snapshot.tasks["s1-t0001"].state is TaskState.PENDING


# -- tasks ---------------------------------------------------------------------------------------------------
def test_task_gets_an_address_on_each_network_and_becomes_pending() -> None:
    snapshot = equipped(
        tasks(after(cluster(), network("net1"), network("net2"), service("s1", "net1", "net2")), 2)
    )
    one, two = snapshot.tasks["s1-t0001"], snapshot.tasks["s1-t0002"]
    assert (one.state, one.status.message) == (TaskState.PENDING, "pending task scheduling")
    assert [(place.network_id, place.address, place.aliases) for place in one.attachments] == [
        ("net1", "10.0.0.3/24", ("db",)),
        ("net2", "10.0.1.3/24", ("db",)),
    ]
    assert [place.address for place in two.attachments] == ["10.0.0.4/24", "10.0.1.4/24"]


def test_task_on_the_host_network_gets_no_address() -> None:
    snapshot = equipped(tasks(after(cluster(), service("s1", "host")), 1))
    assert (snapshot.tasks["s1-t0001"].state, snapshot.tasks["s1-t0001"].attachments) == (
        TaskState.PENDING,
        (),
    )


def test_full_network_is_reported_until_a_task_releases_its_address() -> None:
    small = network("net1", name="front", subnet="10.9.0.0/29")
    snapshot = equipped(tasks(after(cluster(), small, service("s1", "net1")), 5))
    states = {task.id: task.state for task in snapshot.tasks.values()}
    assert sorted(states.values()) == [TaskState.NEW] + [TaskState.PENDING] * 4
    (waiting,) = [task for task in snapshot.tasks.values() if task.state is TaskState.NEW]
    assert_wording("allocation", "network full", waiting.status.err)
    ended = min(task_id for task_id, state in states.items() if state is TaskState.PENDING)
    snapshot = equipped(
        after(TaskChange(id=ended, status=TaskStatus(state=TaskState.SHUTDOWN)), snapshot=snapshot)
    )
    assert (snapshot.tasks[waiting.id].state, snapshot.tasks[waiting.id].status.err) == (
        TaskState.PENDING,
        "",
    )
    assert snapshot.tasks[waiting.id].attachments[0].address == snapshot.tasks[ended].attachments[0].address


def test_missing_network_is_reported_on_the_service_and_its_task() -> None:
    snapshot = equipped(tasks(after(cluster(), service("s1", "net9")), 1))
    assert_wording("allocation", "network missing, service", snapshot.services["s1"].pending_reason)
    assert_wording("allocation", "network missing, task", snapshot.tasks["s1-t0001"].status.err)


def test_task_with_desired_state_shutdown_gets_no_address() -> None:
    snapshot = tasks(after(cluster(), network("net1"), service("s1", "net1")), 1)
    snapshot = equipped(after(TaskChange(id="s1-t0001", desired_state=TaskState.SHUTDOWN), snapshot=snapshot))
    assert snapshot.tasks["s1-t0001"].attachments == ()


def test_released_address_is_not_reused_immediately() -> None:
    snapshot = tasks(after(cluster(), network("net1"), service("s1", "net1")), 2)
    first = plan(snapshot)
    snapshot = apply_changes(snapshot, *first.changes)
    snapshot = after(TaskChange(id="s1-t0002", status=TaskStatus(state=TaskState.FAILED)), snapshot=snapshot)
    second = plan(tasks(snapshot, 1, first=3), last_offsets=first.last_offsets)
    (change,) = second.changes
    assert isinstance(change, TaskChange)
    assert change.attachments[0].address == "10.0.0.5/24"


def test_pass_is_bounded_and_defers_the_remaining_tasks() -> None:
    snapshot = tasks(after(cluster(), network("net1"), service("s1", "net1")), 20)
    done = plan(snapshot, limit=10)
    assert len(done.changes) == 10
    assert len(done.deferred) == 12
    assert all(kind is Kind.TASK for kind, _ in done.deferred)


# -- properties ----------------------------------------------------------------------------------------------
step = st.one_of(
    st.tuples(st.just("network"), st.integers(1, 4)),
    st.tuples(st.just("service"), st.integers(1, 4)),
    st.tuples(st.just("tasks"), st.integers(1, 4)),
    st.tuples(st.just("end"), st.integers(0, 30)),
    st.tuples(st.just("unservice"), st.integers(1, 4)),
    st.tuples(st.just("node"), st.integers(1, 4)),
)


@pytest.mark.slow
@given(st.lists(step, max_size=25))
def test_no_address_port_number_or_subnet_is_ever_given_twice(steps: list[tuple[str, int]]) -> None:
    snapshot = after(cluster(default_addr_pool=("10.0.0.0/25",), subnet_size=29))
    made = 0
    for what, which in steps:
        if what == "network" and f"net{which}" not in snapshot.networks:
            snapshot = after(network(f"net{which}"), snapshot=snapshot)
        elif (
            what == "service" and f"s{which}" not in snapshot.services and not snapshot.tasks_of(f"s{which}")
        ):
            snapshot = after(
                service(
                    f"s{which}", f"net{which}", "net1", ports=(published(80, 8000 + which % 2), published(81))
                ),
                snapshot=snapshot,
            )
        elif what == "tasks" and f"s{which}" in snapshot.services:
            snapshot = tasks(snapshot, 3, f"s{which}", first=made + 1)
            made += 3
        elif what == "end" and snapshot.tasks:
            task_id = sorted(snapshot.tasks)[which % len(snapshot.tasks)]
            snapshot = after(
                TaskChange(id=task_id, status=TaskStatus(state=TaskState.FAILED)), snapshot=snapshot
            )
        elif what == "unservice" and f"s{which}" in snapshot.services:
            snapshot = after(Remove(kind=Kind.SERVICE, id=f"s{which}"), snapshot=snapshot)
        elif what == "node" and f"n{which}" not in snapshot.nodes:
            snapshot = after(node(f"n{which}", f"10.0.0.{which * 8}/29"), snapshot=snapshot)
        snapshot = equipped(snapshot)
        assert plan(snapshot).changes == []
        _distinct(snapshot)


def _distinct(snapshot: Snapshot) -> None:
    held = [
        (place.network_id, place.address)
        for task in snapshot.tasks.values()
        if not task.state.is_terminal
        for place in task.attachments
    ]
    endpoints = [one.endpoint for one in snapshot.services.values() if one.endpoint is not None]
    held += [(vip.network_id, vip.addr) for endpoint in endpoints for vip in endpoint.virtual_ips]
    held += [(one.id, f"{one.gateway}/29") for one in snapshot.networks.values() if one.subnet]
    assert len(held) == len(set(held))
    for network_id, address in held:
        interface = ip_interface(address)
        subnet = ip_network(snapshot.networks[network_id].subnet)
        assert interface.network == subnet
        assert interface.ip not in (subnet.network_address, subnet.broadcast_address)
    ports = [(port.protocol, port.published_port) for endpoint in endpoints for port in endpoint.ports]
    assert len(ports) == len(set(ports))
    subnets = [ip_network(one.subnet) for one in snapshot.networks.values() if one.subnet]
    assert not [
        1 for place, one in enumerate(subnets) for other in subnets[place + 1 :] if one.overlaps(other)
    ]
    assert len({one.vni for one in snapshot.networks.values() if one.subnet}) == len(subnets)
    assert len({one.number for one in snapshot.nodes.values()}) == len(snapshot.nodes)


@pytest.mark.parametrize(("text", "expected"), [("10.0.0.0/8", 16), ("10.0.0.0/30", 0)])
def test_pool_smaller_than_the_subnet_size_yields_no_subnet(text: str, expected: int) -> None:
    names = [f"x{number}" for number in range(16)]
    snapshot = equipped(after(cluster(default_addr_pool=(text,)), *(network(name) for name in names)))
    assert sum(bool(one.subnet) for one in snapshot.networks.values()) == expected


# -- certain addresses ---------------------------------------------------------------------------------------
def at(address: str, service_id: str = "dns") -> Put:
    """A service with this address on the network."""
    put = service(service_id, "net1")
    return Put(object=replace(put.object, extensions=Extensions(network_ip={"net1": address})))


def test_static_vip_takes_precedence_over_dynamic_allocation() -> None:
    snapshot = after(cluster(), network(subnet="172.20.0.0/24"), service("a", "net1"), at("172.20.0.2"))
    snapshot = equipped(tasks(snapshot, 3, "a"))
    assert [vip.addr for vip in snapshot.services["dns"].endpoint.virtual_ips] == ["172.20.0.2/24"]
    assert snapshot.services["a"].endpoint.virtual_ips[0].addr != "172.20.0.2/24"

    moved = replace(snapshot.services["dns"], extensions=Extensions(network_ip={"net1": "172.20.0.9"}))
    snapshot = equipped(after(Put(object=moved, base=moved.version), snapshot=snapshot))
    assert snapshot.services["dns"].endpoint.virtual_ips[0].addr == "172.20.0.9/24"


@pytest.mark.parametrize("address", ["172.20.0.2", "172.20.0.1", "172.21.0.2"])
def test_unavailable_static_vip_is_reported(address: str) -> None:
    before = equipped(after(cluster(), network(subnet="172.20.0.0/24"), service("a", "net1")))
    snapshot = equipped(after(at(address), snapshot=before))
    assert_wording("allocation", f"fixed address {address}", snapshot.services["dns"].pending_reason)


def test_offsets_of_removed_networks_are_dropped() -> None:
    snapshot = after(cluster(), network("net1"))
    assert plan(snapshot, [], last_offsets={"net1": 7, "removed": 3}).last_offsets == {"net1": 7}


def test_work_for_a_port_range_is_linear() -> None:
    def count_work(length: int) -> int:
        ports = tuple(published(number, number) for number in range(1000, 1000 + length))
        snapshot = equipped(after(cluster(), service(ports=ports)))
        with count_calls() as calls:
            plan(snapshot, last_offsets={})
        return calls.total()

    assert count_work(400) < 3 * count_work(200)
