"""What a node whose kernel may not be programmed has its process balance, and what others make of such a
node.
"""

from msgspec.structs import replace

from shoal_common.api.network.endpoint import Backend, EndpointUpdate, OverlayNetwork, Peer, ServiceEndpoint
from shoal_common.api.specs import PortConfig
from worker.data_plane.plan.desired import build_kernel_plan
from worker.data_plane.plan.node_state import EndpointView, LocalTask, NodeNetworkState, apply_endpoint_update
from worker.data_plane.plan.published_ports import PublishedPort
from worker.data_plane.plan.service_state import ServiceTracker
from worker.data_plane.userspace.plan import BalancerPlan
from worker.data_plane.userspace_datapath import build_balance_plan

ONE, TWO, THREE = (
    Peer(
        node_id=f"node{number}",
        number=number,
        addr=f"192.0.2.{number}",
        hostname=f"h{number}",
        in_routing_mesh=number == 3,
    )
    for number in (1, 2, 3)
)
WEB = ServiceEndpoint(
    service_id="web",
    name="web",
    ports=(PortConfig(protocol="tcp", published_port=8080, target_port=80, publish_mode="ingress"),),
    backends=tuple(
        Backend(task_id=f"t{number}", node_id=f"node{number}", ready=True) for number in (1, 2, 3)
    ),
)
NET = OverlayNetwork(
    network_id="net1".ljust(25, "0"), name="shop", subnet="10.0.1.0/24", gateway="10.0.1.1", vni=4097
)


def known(*tasks: LocalTask) -> NodeNetworkState:
    update = EndpointUpdate(
        version=5,
        complete=True,
        peers=(ONE, TWO, THREE),
        networks=(),
        services=(WEB,),
        ingress_subnet="10.96.0.0/20",
        vxlan_port=4800,
    )
    return NodeNetworkState(
        view=apply_endpoint_update(EndpointView(), update), tasks={task.task_id: task for task in tasks}
    )


def own(**changes: object) -> LocalTask:
    return replace(
        LocalTask(task_id="t1", service_id="web", uses_gateway=True, gateway_address="172.18.0.2", pid=7),
        **changes,
    )


def test_other_nodes_are_reached_at_their_addresses_whatever_they_balance_by() -> None:
    state = known(own())
    assert build_balance_plan(state, ServiceTracker().update(state, ONE), node_id="node1") == BalancerPlan(
        local_address="192.0.2.1",
        port=4800,
        published=(
            PublishedPort(
                protocol="tcp",
                port=8080,
                target=80,
                local=("172.18.0.2",),
                remote={"192.0.2.2": 1, "192.0.2.3": 1},
            ),
        ),
        userspace_peers=("192.0.2.2",),
        kernel_peers=("192.0.2.3",),
    )


def test_a_withdrawn_task_is_out_at_once_and_serves_what_others_still_send() -> None:
    state = known(own(deregistered=True))
    (port,) = build_balance_plan(state, ServiceTracker().update(state, ONE), node_id="node1").published
    assert (port.local, port.draining) == ((), ("172.18.0.2",))


def test_nothing_is_balanced_while_this_node_is_not_among_the_peers() -> None:
    assert build_balance_plan(NodeNetworkState(), [], node_id="node1") == BalancerPlan()


def test_a_linked_node_sends_to_such_a_one_by_the_underlay_and_is_known_by_its_address_there() -> None:
    state = known()
    wanted = build_kernel_plan(
        state, ServiceTracker().update(state, THREE), node_id="node3", underlay_mtu=1500
    )
    assert set(wanted.served_ports["tcp", "", 8080].nodes) == {"192.0.2.1", "192.0.2.2"}
    assert wanted.node_table is not None
    assert wanted.node_table.sets["unlinked"].elements == {"192.0.2.1": "", "192.0.2.2": ""}
