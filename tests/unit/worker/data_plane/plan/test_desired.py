"""What a node's kernel must hold, decided from what the node knows."""

import msgspec
import pytest
from msgspec.structs import replace

from shoal_common.api.network.endpoint import (
    Backend,
    BackendChanges,
    DataKey,
    EndpointUpdate,
    OverlayNetwork,
    Peer,
    ServiceEndpoint,
    ServiceNetwork,
)
from shoal_common.api.specs import DNSConfig, PortConfig
from testkit.data_plane.plane_oracle import list_destinations
from tests.unit.worker.data_plane.dns.test_resolver import addresses, decide
from worker.data_plane.plan.desired import EMPTY_KERNEL_PLAN, KernelPlan, build_kernel_plan
from worker.data_plane.plan.dns_names import build_zone
from worker.data_plane.plan.node_state import (
    EndpointView,
    EngineDnsMode,
    LocalTask,
    NodeNetworkState,
    apply_endpoint_update,
    with_closed,
    with_networks,
    with_task,
    with_view,
    without_task,
)
from worker.data_plane.plan.published_ports import PublishedPort
from worker.data_plane.plan.service_state import NO_SERVICES, ServiceState, ServiceTracker
from worker.data_plane.plan.tables import diff_elements_only, render_update
from worker.data_plane.plan.vip import VipTranslation
from worker.data_plane.plan.zone import EngineResolver
from worker.interfaces import BridgeNetwork

NET = OverlayNetwork(
    network_id="net1".ljust(25, "0"), name="shop", subnet="10.0.1.0/24", gateway="10.0.1.1", vni=4097
)
INNER = OverlayNetwork(
    network_id="net2".ljust(25, "0"),
    name="inner",
    subnet="10.0.2.0/24",
    gateway="10.0.2.1",
    vni=4098,
    internal=True,
)
PEERS = tuple(Peer(node_id=f"node{n}", number=n, addr=f"192.0.2.{n}", hostname=f"host{n}") for n in (1, 2, 3))


def backend(task: str, node: int, *, ready: bool = True, **addresses: str) -> Backend:
    by_id = {
        NET.network_id if name == "net" else INNER.network_id: address for name, address in addresses.items()
    }
    return Backend(
        task_id=task, node_id=f"node{node}", ready=ready, addresses=by_id, container_name=f"web.{task}.{task}"
    )


def service(
    *backends: Backend, vip: str = "10.0.1.100", ports: tuple[PortConfig, ...] = (), dnsrr: bool = False
) -> ServiceEndpoint:
    there = ServiceNetwork(network_id=NET.network_id, vip="" if dnsrr else vip, aliases=("web",))
    return ServiceEndpoint(
        service_id="svc1", name="shop_web", networks=(there,), ports=ports, backends=backends, dnsrr=dnsrr
    )


def local(task: str, pid: int = 7, **changes: object) -> LocalTask:
    own = LocalTask(
        task_id=task, service_id="svc1", addresses={NET.network_id: "10.0.1.2"}, pid=pid, namespace=pid
    )
    return msgspec.structs.replace(own, **changes)


def known(*services: ServiceEndpoint, tasks: tuple[LocalTask, ...] = ()) -> NodeNetworkState:
    update = EndpointUpdate(
        version=5,
        complete=True,
        peers=PEERS,
        networks=(NET, INNER),
        services=services,
        ingress_subnet="10.96.0.0/20",
        vxlan_port=4790,
    )
    return NodeNetworkState(
        view=apply_endpoint_update(EndpointView(), update), tasks={task.task_id: task for task in tasks}
    )


def want(state: NodeNetworkState) -> KernelPlan:
    return build_kernel_plan(state, services_of(state), node_id="node1", underlay_mtu=1500)


def services_of(state: NodeNetworkState) -> ServiceState:
    return ServiceTracker().update(state, PEERS[0])


def published(state: NodeNetworkState) -> tuple[PublishedPort, ...]:
    return services_of(state).published


def translations(state: NodeNetworkState, task: str) -> dict[str, VipTranslation]:
    return {
        vip: way
        for those in want(state).sandboxes[task].networks
        for vip, way in those.translations.resolved.items()
    }


def vip_targets(state: NodeNetworkState, task: str) -> set[str]:
    return set(translations(state, task)["10.0.1.100"].pools[0].elements.values())


def port_targets(state: NodeNetworkState, chain: str = "n_tcp", port: int = 8080) -> object:
    return list_destinations(want(state).node_table, chain, port)


def resolve(state: NodeNetworkState, name: str) -> set[str]:
    """Ask as a client that is not a task, which gets task addresses instead of VIPs."""
    zone = build_zone(state, services_of(state), gateways={NET.network_id: "10.0.1.1"}, programmed=())
    return addresses(decide(name, source="10.0.1.250", zone=zone))


def test_nothing_is_touched_while_this_node_is_not_among_the_peers() -> None:
    assert (
        build_kernel_plan(
            NodeNetworkState(tasks={"t": local("t")}), NO_SERVICES, node_id="node1", underlay_mtu=1500
        )
        == KernelPlan()
    )


def test_an_overlay_is_there_from_its_first_local_task_on_with_the_tasks_of_other_nodes_behind_it() -> None:
    web = service(
        backend("a", 1, net="10.0.1.2"),
        backend("b", 2, net="10.0.1.3"),
        backend("c", 3, ready=False, net="10.0.1.4"),
    )
    assert set(want(known(web)).tunnels) == {"shoal_link"}
    tunnel = want(known(web, tasks=(local("a"),))).tunnels["sv-net100000000"]
    assert tunnel.entries == {"10.0.1.3": "192.0.2.2", "10.0.1.4": "192.0.2.3"}, (
        "one that is not ready may speak already"
    )
    assert (tunnel.vni, tunnel.local, tunnel.port, tunnel.mtu) == (4097, "192.0.2.1", 4790, 1450)
    assert tunnel.bridge == "sb-net100000000"


def test_tunnel_keeps_the_mtu_of_its_bridge_when_the_underlay_mtu_drops() -> None:
    state = known(service(backend("a", 1, net="10.0.1.2")), tasks=(local("a"),))
    bridge = BridgeNetwork(name="shop", bridge="sb-net100000000", mtu=1500)
    assert want(replace(state, bridges=(bridge,))).tunnels["sv-net100000000"].mtu == 1500


def test_the_node_link_leads_to_every_other_node_by_its_number() -> None:
    wanted = want(known())
    link = wanted.tunnels["shoal_link"]
    assert (link.address, link.prefix) == ("10.96.0.1", 20)
    assert link.entries == {"10.96.0.2": "192.0.2.2", "10.96.0.3": "192.0.2.3"}
    assert wanted.return_paths == {2: "10.96.0.2", 3: "10.96.0.3"}


def test_a_sandbox_holds_the_vips_of_its_own_networks_and_their_ready_backends() -> None:
    web = service(
        backend("a", 1, net="10.0.1.2"),
        backend("b", 2, net="10.0.1.3"),
        backend("c", 2, ready=False, net="10.0.1.4"),
    )
    state = known(web, tasks=(local("a"), local("x", addresses={INNER.network_id: "10.0.2.2"})))
    assert vip_targets(state, "a") == {"10.0.1.2", "10.0.1.3"}
    assert translations(state, "x") == {}


@pytest.mark.parametrize("count", [8, 16, 64, 128, 200])
def test_replacing_a_task_rewrites_a_few_elements_and_no_chain(count: int) -> None:
    replicas = [backend(f"t{number}", 2 + number % 2, net=f"10.0.1.{number + 3}") for number in range(count)]
    ports = (PortConfig(published_port=8080, target_port=80),)
    state = known(service(*replicas, vip="10.0.1.254", ports=ports), tasks=(local("a"),))
    tracker, plan = ServiceTracker(), EMPTY_KERNEL_PLAN
    changes = [
        replace(replica, ready=ready) for replica in replicas[:: count // 8] for ready in (True, False, True)
    ]
    for step, change in enumerate(changes):
        delta = BackendChanges(service_id="svc1", version=6, backends=(change,))
        state = with_view(
            state, apply_endpoint_update(state.view, EndpointUpdate(version=6, backend_changes=(delta,)))
        )
        old, services = plan, tracker.update(state, PEERS[0])
        plan = build_kernel_plan(state, services, node_id="node1", underlay_mtu=1500, previous=old)
        # The first removal may need the chains below a block's boundary, which then stay.
        if step > 1:
            for tables in (
                (old.node_table, plan.node_table),
                (old.sandboxes["a"].table, plan.sandboxes["a"].table),
            ):
                assert all(
                    len({*change.removed, *change.added}) <= 2 for change in diff_elements_only(*tables)
                )


def test_tasks_on_the_same_networks_share_one_table() -> None:
    wanted = want(known(service(), tasks=(local("a"), local("b"))))
    assert wanted.sandboxes["a"] is wanted.sandboxes["b"]


def test_a_task_that_does_not_run_has_no_sandbox_to_program() -> None:
    assert want(known(service(), tasks=(local("a", pid=0),))).sandboxes == {}


def test_a_task_that_the_managers_take_out_first_still_gets_what_other_nodes_send() -> None:
    """Its runner withdraws it a moment later, and the others may not know yet.

    One that was never ready gets nothing.
    """
    other, port = backend("b", 2, net="10.0.1.3"), PortConfig(published_port=8080, target_port=80)
    before = known(tasks=(local("a"), local("coming", addresses={NET.network_id: "10.0.1.4"})))
    coming = backend("coming", 1, ready=False, net="10.0.1.4")
    for ready, now in ((True, (("10.0.1.2",), ())), (False, ((), ("10.0.1.2",)))):
        told = service(backend("a", 1, ready=ready, net="10.0.1.2"), coming, other, ports=(port,))
        before = with_view(
            before, apply_endpoint_update(before.view, EndpointUpdate(version=6, services=(told,)))
        )
        assert (published(before)[0].local, published(before)[0].draining) == now


def test_a_withdrawn_task_is_out_of_everything_whatever_the_managers_say() -> None:
    web = service(
        backend("a", 1, net="10.0.1.2"),
        backend("b", 2, net="10.0.1.3"),
        ports=(PortConfig(published_port=8080, target_port=80),),
    )
    state = known(web, tasks=(local("a", deregistered=True),))
    assert vip_targets(state, "a") == {"10.0.1.3"}
    assert (published(state)[0].local, published(state)[0].draining) == ((), ("10.0.1.2",)), (
        "others may send it more for a moment"
    )
    state = with_closed(state, "a")
    assert (published(state)[0].local, published(state)[0].draining) == ((), ()), "and now they do not"
    assert resolve(state, "tasks.shop_web") == {"10.0.1.3"}


def test_a_published_port_leads_to_local_tasks_and_to_other_nodes_by_weight() -> None:
    ports = (
        PortConfig(published_port=8080, target_port=80),
        PortConfig(published_port=9, target_port=9, publish_mode="host"),
    )
    web = service(
        backend("a", 1, net="10.0.1.2"),
        backend("b", 2, net="10.0.1.3"),
        backend("c", 2, net="10.0.1.4"),
        ports=ports,
    )
    (port,) = published(known(web, tasks=(local("a"),)))
    assert (port.protocol, port.port, port.target) == ("tcp", 8080, 80)
    assert (port.local, dict(port.remote)) == (("10.0.1.2",), {"10.96.0.2": 2})


def test_outdated_task_is_reached_on_its_old_port() -> None:
    old = replace(backend("a", 1, net="10.0.1.2"), target_ports={"8080/tcp": 80})
    ports = tuple(PortConfig(published_port=number, target_port=81) for number in (8080, 9090))
    web = service(old, backend("b", 1, net="10.0.1.3"), ports=ports)
    tasks = (local("a"), replace(local("b"), addresses={NET.network_id: "10.0.1.3"}))
    for chain in ("n_tcp", "l_tcp"):
        assert port_targets(known(web, tasks=tasks), chain) == ["10.0.1.2 . 80", "10.0.1.3 . 81"]
        assert port_targets(known(web, tasks=tasks), chain, 9090) == ["10.0.1.2 . 81", "10.0.1.3 . 81"]


def test_a_task_that_ended_here_is_out_until_the_managers_know_of_it_too() -> None:
    both = service(
        backend("a", 1, net="10.0.1.2"),
        backend("b", 2, net="10.0.1.3"),
        ports=(PortConfig(published_port=8080, target_port=80),),
    )
    other = local("x", service_id="svc2")
    ended = without_task(known(both, tasks=(local("a"), other)), "a")
    assert vip_targets(ended, "x") == {"10.0.1.3"}
    assert port_targets(ended) == ["10.96.0.2 . 8080"]
    unaware = with_view(ended, apply_endpoint_update(ended.view, EndpointUpdate(version=6, services=(both,))))
    assert vip_targets(unaware, "x") == {"10.0.1.3"}
    aware = with_view(
        ended,
        apply_endpoint_update(
            ended.view, EndpointUpdate(version=7, services=(service(backend("b", 2, net="10.0.1.3")),))
        ),
    )
    assert aware.removed_tasks == {}
    assert without_task(known(tasks=(local("a"),)), "a").removed_tasks == {}, "nobody lists it"


def test_a_service_that_prefers_local_tasks_uses_the_others_when_it_has_none() -> None:
    web = service(
        backend("a", 1, net="10.0.1.2"),
        backend("b", 2, net="10.0.1.3"),
        ports=(PortConfig(published_port=8080, target_port=80),),
    )
    near = msgspec.structs.replace(web, prefer_local=True)
    state = known(near, tasks=(local("a"),))
    assert vip_targets(state, "a") == {"10.0.1.2"}
    assert port_targets(state) == ["10.0.1.2 . 80"]
    gone = known(near, tasks=(local("a", deregistered=True),))
    assert vip_targets(gone, "a") == {"10.0.1.3"}
    assert port_targets(gone) == ["10.96.0.2 . 8080"]
    assert port_targets(known(web, tasks=(local("a"),))) == ["10.0.1.2 . 80", "10.96.0.2 . 8080"]


def test_a_service_with_affinity_tells_where_each_of_its_tasks_is_reached_from_here() -> None:
    ports = (PortConfig(published_port=8080, target_port=80),)
    web = service(
        backend("a", 1, net="10.0.1.2"),
        backend("b", 2, net="10.0.1.3"),
        backend("c", 2, net="10.0.1.4"),
        ports=ports,
    )
    (port,) = published(known(msgspec.structs.replace(web, affinity="client-ip"), tasks=(local("a"),)))
    assert port.affinity_backends == {"a": "10.0.1.2", "b": "10.96.0.2", "c": "10.96.0.2"}
    assert published(known(web, tasks=(local("a"),)))[0].affinity_backends == {}


def test_a_task_that_no_network_leads_out_of_is_reached_over_the_gateway_bridge() -> None:
    web = service(backend("a", 1, inner="10.0.2.2"), ports=(PortConfig(published_port=8080, target_port=80),))
    task = local(
        "a", addresses={INNER.network_id: "10.0.2.2"}, uses_gateway=True, gateway_address="172.18.0.2"
    )
    assert published(known(web, tasks=(task,)))[0].local == ("172.18.0.2",)
    assert published(known(web, tasks=(msgspec.structs.replace(task, gateway_address=""),)))[0].local == ()


def test_clients_on_the_gateway_bridge_are_inside_too() -> None:
    bridge = BridgeNetwork(name="shoal_gw", bridge="shoal_gw", subnet="172.18.0.0/16", gateway="172.18.0.1")
    table = build_kernel_plan(
        known(), NO_SERVICES, node_id="node1", underlay_mtu=1500, gateway=bridge
    ).node_table
    assert table is not None
    assert "172.18.0.0/16" in table.sets["inside"].elements


# -- the view ------------------------------------------------------------------------------------------------
def test_an_update_changes_only_what_it_lists() -> None:
    before = known(service()).view
    other = ServiceEndpoint(service_id="svc2", name="db")
    after = apply_endpoint_update(before, EndpointUpdate(version=6, services=(other,)))
    assert (after.version, set(after.services), after.peers, after.networks) == (
        6,
        {"svc1", "svc2"},
        before.peers,
        before.networks,
    )
    assert (after.vxlan_port, after.ingress_subnet) == (4790, "10.96.0.0/20")
    assert set(
        apply_endpoint_update(after, EndpointUpdate(version=7, removed_services=("svc1",))).services
    ) == {"svc2"}


def test_a_complete_update_forgets_what_it_does_not_name() -> None:
    after = apply_endpoint_update(known(service()).view, EndpointUpdate(version=6, complete=True))
    assert (after.services, after.peers, after.networks, after.vxlan_port) == ({}, {}, {}, 4789)


def test_a_network_that_came_with_a_task_stays_until_its_last_task_goes() -> None:
    state = with_task(with_task(with_networks(NodeNetworkState(), [NET, INNER]), local("a")), local("b"))
    state = without_task(state, "a")
    assert set(state.networks) == {NET.network_id}
    assert without_task(state, "b").networks == {}


def test_a_node_whose_firewall_drops_it_is_sent_nothing_while_others_are_left() -> None:
    port = PortConfig(protocol="tcp", published_port=8080, target_port=80, publish_mode="ingress")
    state = known(service(backend("b", 2, net="10.0.1.3"), backend("c", 3, net="10.0.1.4"), ports=(port,)))

    def sent(*deaf: str) -> set[str]:
        peers = {
            peer.node_id: msgspec.structs.replace(peer, firewalled=peer.node_id in deaf) for peer in PEERS
        }
        return set(
            published(msgspec.structs.replace(state, view=msgspec.structs.replace(state.view, peers=peers)))[
                0
            ].remote
        )

    assert sent() == sent("node2", "node3") == {"10.96.0.2", "10.96.0.3"}
    assert sent("node2") == {"10.96.0.3"}


# -- names ---------------------------------------------------------------------------------------------------
def test_the_zone_has_services_aliases_tasks_and_containers_of_the_networks_that_are_here() -> None:
    web = service(backend("a", 1, net="10.0.1.2"), backend("b", 2, ready=False, net="10.0.1.3"))
    zone = build_zone(
        known(web), services_of(known(web)), gateways={NET.network_id: "10.0.1.1"}, programmed=()
    )
    there = zone.networks[NET.network_id].services["svc1"]
    assert set(there.names) == {"shop_web", "web", "tasks.shop_web", "tasks.web"}
    assert (there.names["web"].vips, resolve(known(web), "web")) == (("10.0.1.100",), {"10.0.1.2"})
    assert resolve(known(web), "web.b.b") == {"10.0.1.3"}
    assert there.ptr_records["10.0.1.100"] == "shop_web"
    assert build_zone(known(web), services_of(known(web)), gateways={}, programmed=()).networks == {}


def test_the_world_is_asked_by_the_servers_that_the_engine_gives_its_containers_unless_a_task_names_its_own() -> (
    None
):
    tasks = (local("a"), local("b", upstreams=("9.9.9.9",)))
    state = msgspec.structs.replace(
        known(service(), tasks=tasks), dns=DNSConfig(nameservers=("10.99.0.102",))
    )
    callers = build_zone(
        state, services_of(state), gateways={NET.network_id: "10.0.1.1"}, programmed=()
    ).clients
    assert [caller.upstreams for caller in callers] == [("10.99.0.102",), ("9.9.9.9",)]


def test_a_task_is_found_by_the_short_id_of_its_container_and_asks_as_one_of_its_stack() -> None:
    there = msgspec.structs.replace(backend("b", 2, net="10.0.1.3"), container_id="0123456789abcdef")
    state = known(msgspec.structs.replace(service(there), stack="shop"), tasks=(local("a"),))
    zone = build_zone(state, services_of(state), gateways={NET.network_id: "10.0.1.1"}, programmed=())
    dns_names = zone.networks[NET.network_id].services["svc1/b"]
    assert dns_names.names["0123456789ab"].tasks == ("10.0.1.3",)
    assert (dns_names.stack, zone.clients[0].stack) == ("shop", "shop")


def test_a_network_that_came_ahead_of_the_endpoints_has_no_names_to_deny() -> None:
    state = with_networks(NodeNetworkState(tasks={"a": local("a")}), [NET])
    assert (
        not build_zone(state, NO_SERVICES, gateways={NET.network_id: "10.0.1.1"}, programmed=())
        .networks[NET.network_id]
        .is_synced
    )
    assert (
        build_zone(known(), NO_SERVICES, gateways={NET.network_id: "10.0.1.1"}, programmed=())
        .networks[NET.network_id]
        .is_synced
    )


def test_a_caller_is_held_until_its_vips_are_programmed_and_forwarded_for_if_it_gets_out() -> None:
    tasks = (local("a"), local("b"), local("c", addresses={INNER.network_id: "10.0.2.2"}))
    gateways = {NET.network_id: "10.0.1.1", INNER.network_id: "10.0.2.1"}
    zone = build_zone(known(tasks=tasks), NO_SERVICES, gateways=gateways, programmed={"a"})
    assert [(caller.is_pending, caller.has_egress) for caller in zone.clients] == [
        (False, True),
        (True, True),
        (True, False),
    ]


# -- encrypted overlays --------------------------------------------------------------------------------------
SECRET = msgspec.structs.replace(NET, options={"encrypted": ""})


def test_an_encrypted_overlay_has_no_vxlan_device_that_anything_could_leave_by_in_the_clear() -> None:
    web = service(backend("a", 1, net="10.0.1.2"), backend("b", 2, net="10.0.1.3"))
    plain = known(web, tasks=(local("a"),))
    assert want(plain).encryption is None
    state = msgspec.structs.replace(
        plain, view=msgspec.structs.replace(plain.view, networks={NET.network_id: SECRET})
    )
    wanted = want(state)
    assert set(wanted.tunnels) == {"sc-net100000000", "shoal_link"}
    assert wanted.tunnels["sc-net100000000"].mtu == 1412, (
        "28 of IP and UDP, 32 of ours, 28 around what the MTU counts"
    )
    plan = wanted.encryption
    assert plan is not None
    assert (plan.local_node.number, plan.port, plan.mtu, [peer.address for peer in plan.peers]) == (
        1,
        4791,
        1500,
        ["192.0.2.2", "192.0.2.3"],
    )
    assert [(one.device, one.vni, one.entries) for one in plan.networks] == [
        ("sc-net100000000", 4097, {"10.0.1.3": "192.0.2.2"})
    ]
    assert wanted.node_table is not None
    rules = wanted.node_table.chains["c_tunnel"].rules
    assert "4097" not in rules[0], "the kernel has no device for it, and takes such packets from nobody"
    assert rules[-1] == "udp dport 4791 ip saddr != @nodes drop"


def test_keys_are_no_part_of_what_is_written_down() -> None:
    update = EndpointUpdate(version=5, complete=True, data_keys=(DataKey(id=1, key=b"k" * 32),))
    assert b"kkkk" in msgspec.msgpack.encode(update)
    assert b"kkkk" not in msgspec.msgpack.encode(
        NodeNetworkState(view=apply_endpoint_update(EndpointView(), update))
    )


def test_containers_that_are_no_tasks_may_leave_a_network_and_join_it_again_by_another_interface() -> None:
    shell = local("shell", addresses={NET.network_id: "10.0.1.254"}, is_attachment=True)
    coming = local("coming", pid=0, is_attachment=True)
    wanted = want(known(tasks=(local("t"), shell, coming)))
    assert wanted.addresses == {"t": frozenset({"10.0.1.2"}), "shell": frozenset({"10.0.1.254"})}
    assert wanted.attached & wanted.addresses.keys() == {"shell"}


# -- 127.0.0.11 ----------------------------------------------------------------------------------------------
def test_a_gateway_answers_in_the_engines_place_unless_the_engines_resolver_asks_it_by_itself() -> None:
    both = {INNER.network_id: "10.0.2.2", NET.network_id: "10.0.1.2"}
    created = local("created", is_attachment=True, engine_dns_mode=EngineDnsMode.FIRST)
    joined = local("joined", is_attachment=True, engine_dns_mode=EngineDnsMode.LAST)
    state = known(tasks=(local("a"), local("b", addresses=both), created, joined))
    sandboxes = want(state).sandboxes
    assert {key: one.dns_server for key, one in sandboxes.items()} == {
        "a": "10.0.1.1",
        "b": "10.0.1.1",
        "created": "",
        "joined": "10.0.1.1",
    }
    assert sandboxes["a"] is sandboxes["joined"]
    assert [rule.endswith("dnat to 10.0.1.1") for rule in sandboxes["a"].table.chains["c_ask"].rules] == [
        True
    ]
    assert sandboxes["created"].table.chains["c_ask"].rules == ()


def test_the_sandbox_of_a_container_that_changes_networks_has_another_gateway_and_the_same_chains() -> None:
    before, after = (
        want(known(tasks=(local("t", addresses={key: "10.0.9.9"}),)))
        for key in (NET.network_id, INNER.network_id)
    )
    assert render_update(before.sandboxes["t"].table, after.sandboxes["t"].table).splitlines() == [
        "flush chain ip shoal c_ask",
        (
            "add rule ip shoal c_ask ip daddr 127.0.0.11 ip saddr != 127.0.0.11 meta l4proto { tcp, udp } th "
            "dport 53 dnat to 10.0.2.1"
        ),
    ]


def test_the_engines_resolver_is_asked_last_only_where_it_knows_more() -> None:
    """And the attachment that has the container's process speaks for its others, which have the same
    addresses.
    """
    both = {NET.network_id: "10.0.1.254", INNER.network_id: "10.0.2.254"}
    joined = local("joined", addresses=both, is_attachment=True, engine_dns_mode=EngineDnsMode.LAST)
    other = local(
        "other",
        pid=0,
        addresses={INNER.network_id: "10.0.2.254"},
        is_attachment=True,
        engine_dns_mode=EngineDnsMode.LAST,
    )
    zone = build_zone(
        known(tasks=(local("t"), joined, other)), NO_SERVICES, gateways={}, programmed={"t", "joined"}
    )
    callers = {address: caller for caller in zone.clients for address in caller.addresses}
    assert callers["10.0.1.2"].resolver is None
    assert callers["10.0.2.254"] is callers["10.0.1.254"]
    assert callers["10.0.2.254"].resolver == EngineResolver(pid=7, namespace=7)


def test_the_last_tasks_of_a_removed_service_get_replies() -> None:
    removed = msgspec.structs.replace(service(backend("b", 2, ready=False, net="10.0.1.3")), networks=())
    contents = (
        ServiceTracker().update(known(removed, tasks=(local("a"),)), PEERS[0]).get_network(NET.network_id)
    )
    assert dict(contents.remote.resolved) == {"10.0.1.3": "192.0.2.2"}
    assert not contents.translations.resolved
