"""A swarm moves into its tunnel and out of it step by step, and no step begins before all ready nodes are there."""

import re

import pytest
from msgspec.structs import replace

from manager.controlapi.cluster.clusters import update
from manager.leader.wireguard_migration import find_pending_nodes, plan_migration_phase
from manager.queries.nodes.peers import build_peer, build_wireguard_plan
from manager.store.snapshot import Snapshot
from node_agent.membership.wireguard import apply_wireguard_assignment, apply_wireguard_plan
from node_agent.state.directory import NodeMetadata
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.changes import Put
from shoal_common.api.commands import UpdateCluster
from shoal_common.api.contracts import WireGuardAssignment
from shoal_common.api.errors import Conflict, InvalidArgument
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.network.wireguard import (
    WIREGUARD_LABEL,
    WireGuardPhase,
    WireGuardPlan,
    WireGuardSettings,
    WireGuardStatus,
    compute_mesh_address,
)
from shoal_common.api.objects import Cluster, Node, NodeStatus, RaftMember
from shoal_common.api.reports import NodeDescription
from shoal_common.api.states import NodeState
from testkit.assertions import mentions, raises_code
from testkit.snapshots import apply_changes, new_cluster, snapshot_with
from tests.remedies.admission import status

NAMES = {1: "m1", 2: "m2", 3: "m3", 4: "w1"}
ON, OFF = {WIREGUARD_LABEL: "true"}, {WIREGUARD_LABEL: "false"}


def host(number: int, *, state: NodeState = NodeState.READY) -> Node:
    address = f"192.168.0.{number}"
    is_manager = number < 4
    return Node(
        id=f"node{number}",
        number=number,
        description=NodeDescription(hostname=NAMES[number], feature_level=FEATURE_LEVEL),
        status=NodeStatus(state=state, addr=address),
        data_path_addr=address,
        member=RaftMember(addr=f"{address}:2377") if is_manager else None,
    )


def asked(snapshot: Snapshot, labels: dict[str, str]) -> Snapshot:
    assert snapshot.cluster is not None
    spec = replace(snapshot.cluster.spec, labels=labels)
    command = UpdateCluster(request_id="r", version=snapshot.cluster.spec_version, spec=spec)
    return apply_changes(snapshot, *update(snapshot, command).changes, at=snapshot.version + 1)


class Hosts:
    """The hosts follow the plan as their daemons do. The test says when."""

    def __init__(self, *nodes: Node) -> None:
        self.now = snapshot_with(new_cluster(), *nodes)
        self.facts = {
            node.id: NodeMetadata(
                node_id=node.id,
                cluster_id="c",
                listen_addr="0.0.0.0:2377",
                advertise_addr=f"{node.status.addr}:2377",
                data_path_addr=node.data_path_addr,
            )
            for node in nodes
        }

    @property
    def cluster(self) -> Cluster:
        assert self.now.cluster is not None
        return self.now.cluster

    def put(self, node: Node) -> None:
        self.now = apply_changes(self.now, Put(object=node, base=node.version), at=self.now.version + 1)

    def execute_with_progress(self, node_id: str) -> None:
        """One node does what the managers want, and reports it."""
        node, told = self.now.nodes[node_id], build_wireguard_plan(self.now)
        may_move = node.member is None or (told is not None and told.migrating_manager == node_id)
        facts = apply_wireguard_plan(
            self.facts[node_id], told, number=node.number, external_host="", can_migrate=may_move
        )
        self.facts[node_id] = facts
        tunnel = None
        if facts.tunnel is not None and told is not None:
            heard = len(self.facts) - 1 if told.phase is WireGuardPhase.DEVICES else 0
            tunnel = WireGuardStatus(
                key=node_id,
                endpoints=facts.tunnel.configured_endpoints,
                reachable_count=heard,
                phase=told.phase,
            )
        self.put(
            replace(
                node,
                description=replace(node.description, wireguard=tunnel),
                status=replace(node.status, addr=facts.advertise_addr.partition(":")[0]),
                data_path_addr=facts.data_path_addr,
                member=None if node.member is None else RaftMember(addr=facts.advertise_addr),
            )
        )

    def inspect(self) -> None:
        """The leader looks whether the next step may begin."""
        self.now = apply_changes(self.now, *plan_migration_phase(self.now), at=self.now.version + 1)


def test_a_swarm_moves_into_its_tunnel_and_out_of_it_again() -> None:
    hosts = Hosts(*map(host, NAMES))
    before = dict(hosts.facts)
    hosts.now = asked(hosts.now, ON)
    steps = [hosts.cluster.wireguard_phase]
    for labels in (ON, OFF):
        if labels is OFF:
            hosts.now = asked(hosts.now, OFF)
            steps.append(hosts.cluster.wireguard_phase)
        for _ in range(30):
            for node_id in hosts.facts:
                was = {key: facts.advertise_addr for key, facts in hosts.facts.items()}
                hosts.execute_with_progress(node_id)
                changed = [key for key in was if was[key] != hosts.facts[key].advertise_addr]
                assert len(changed) <= 1, "one manager after the other"
                hosts.inspect()
                if hosts.cluster.wireguard_phase is not steps[-1]:
                    steps.append(hosts.cluster.wireguard_phase)
            # No node gets traffic at an address that it may not have yet.
            for node in hosts.now.nodes.values():
                peer = build_peer(node, hosts.cluster)
                assert peer is not None
                if hosts.cluster.wireguard_phase in (WireGuardPhase.DEVICES, WireGuardPhase.REVERT_TRAFFIC):
                    assert peer.addr == f"192.168.0.{node.number}"
        if labels is ON:
            inside = compute_mesh_address(hosts.cluster.wireguard, 4)
            assert hosts.facts["node4"].advertise_addr == f"{inside}:2377"
            assert hosts.now.nodes["node1"].member == RaftMember(
                addr=f"{compute_mesh_address(hosts.cluster.wireguard, 1)}:2377"
            )
    assert steps == [
        WireGuardPhase.DEVICES,
        WireGuardPhase.TRAFFIC,
        WireGuardPhase.ADDRESSES,
        WireGuardPhase.COMPLETE,
        WireGuardPhase.REVERT_ADDRESSES,
        WireGuardPhase.REVERT_TRAFFIC,
        WireGuardPhase.COMPLETE,
    ]
    assert hosts.cluster.wireguard == ""
    assert hosts.facts == before


def test_the_leader_waits_for_nodes_that_are_up_and_for_no_others() -> None:
    hosts = Hosts(host(1), host(2), host(3, state=NodeState.DOWN), host(4))
    hosts.now = asked(hosts.now, ON)
    hosts.execute_with_progress("node1")
    hosts.inspect()
    assert [node.id for node in find_pending_nodes(hosts.now)] == ["node2", "node4"]
    [note] = status(hosts.now, at=0).notes
    assert note.code == "wireguard_migration_pending"
    assert mentions(note.title, "m2 and w1")
    assert hosts.cluster.wireguard_phase is WireGuardPhase.DEVICES
    # Until then, one may think again.
    assert asked(hosts.now, OFF).cluster == replace(
        hosts.cluster,
        version=hosts.now.version + 1,
        updated_at=hosts.now.version + 1,
        spec_version=hosts.now.version + 1,
        spec=replace(hosts.cluster.spec, labels=OFF),
        wireguard="",
        wireguard_phase=WireGuardPhase.COMPLETE,
    )
    for node_id in ("node2", "node4"):
        hosts.execute_with_progress(node_id)
    hosts.inspect()
    assert hosts.cluster.wireguard_phase is WireGuardPhase.TRAFFIC
    with raises_code(Conflict, "wireguard_change_in_progress"):
        asked(hosts.now, OFF)


def test_managers_wait_for_one_that_is_down_before_they_change_their_addresses() -> None:
    """A majority has to be there while one of them restarts."""
    hosts = Hosts(host(1), host(2), host(3, state=NodeState.DOWN))
    hosts.now = asked(hosts.now, ON)
    for _ in range(2):
        for node_id in ("node1", "node2"):
            hosts.execute_with_progress(node_id)
        hosts.inspect()
    assert hosts.cluster.wireguard_phase is WireGuardPhase.ADDRESSES
    told = build_wireguard_plan(hosts.now)
    assert told is not None
    assert told.migrating_manager == ""
    [note] = status(hosts.now, at=0).notes
    assert note.code == "wireguard_migration_pending"
    assert re.findall(r"\b[mw]\d\b", note.title) == ["m3"]


def test_a_node_that_was_down_follows_when_it_is_back() -> None:
    """The swarm has left the tunnel in which the node still has its address."""
    inside = NodeMetadata(
        node_id="n",
        cluster_id="c",
        listen_addr="0.0.0.0:2377",
        advertise_addr="10.9.0.4:2377",
        data_path_addr="10.9.0.4",
        tunnel=WireGuardSettings(subnet="10.9.0.0/20", number=4, previous_address="192.168.0.4"),
    )
    outside = apply_wireguard_plan(inside, None, number=4, external_host="", can_migrate=True)
    assert outside == replace(inside, advertise_addr="192.168.0.4:2377", data_path_addr="192.168.0.4")
    assert apply_wireguard_plan(outside, None, number=4, external_host="", can_migrate=True) == replace(
        outside, tunnel=None
    )


def test_a_node_that_was_down_enters_the_tunnel_that_the_swarm_has_made_meanwhile() -> None:
    inside = NodeMetadata(
        node_id="n",
        cluster_id="c",
        listen_addr="0.0.0.0:2377",
        advertise_addr="10.9.0.4:2377",
        data_path_addr="10.9.0.4",
        tunnel=WireGuardSettings(subnet="10.9.0.0/20", number=4, previous_address="192.168.0.4"),
    )
    managers = (ManagerAddr(node_id="m", addr="10.77.0.1:2377"),)
    after = apply_wireguard_assignment(
        inside, WireGuardAssignment(subnet="10.77.0.0/20", number=4, managers=managers)
    )
    assert (after.advertise_addr, after.data_path_addr, after.managers) == (
        "10.77.0.4:2377",
        "10.77.0.4",
        managers,
    )
    told = WireGuardPlan(subnet="10.77.0.0/20")
    assert apply_wireguard_plan(after, told, number=4, external_host="", can_migrate=True) == after, (
        "it is where it should be"
    )
    for subnet in ("", "10.9.0.0/20"):
        assert (
            apply_wireguard_assignment(
                inside, WireGuardAssignment(subnet=subnet, number=4, managers=managers)
            )
            == inside
        )


def test_a_host_without_an_address_outside_keeps_the_tunnel() -> None:
    home = replace(host(4), description=NodeDescription(hostname="w1", wireguard=WireGuardStatus(key="k")))
    snapshot = snapshot_with(new_cluster(wireguard="10.9.0.0/20"), host(1), home)
    assert snapshot.cluster is not None
    on = replace(snapshot.cluster, spec=replace(snapshot.cluster.spec, labels=ON))
    snapshot = apply_changes(snapshot, Put(object=on, base=snapshot.cluster.version), at=snapshot.version + 1)
    with raises_code(InvalidArgument, "wireguard_required", nodes=["w1"]):
        asked(snapshot, OFF)


@pytest.mark.parametrize(
    ("own", "managers", "given"),
    [
        ("192.168.1.10", ("192.168.1.1", "10.9.0.1"), ("192.168.1.10:51820",)),
        ("192.168.1.10", ("192.168.1.1", "203.0.113.1"), ()),
        ("192.168.1.10", ("home.example.org",), ()),
        ("203.0.113.7", ("203.0.113.1",), ("203.0.113.7:51820",)),
    ],
    ids=["one LAN", "a router", "a manager with a name", "public"],
)
def test_a_host_behind_a_router_names_no_endpoint_that_others_cannot_reach(
    own: str, managers: tuple[str, ...], given: tuple[str, ...]
) -> None:
    facts = NodeMetadata(
        node_id="n",
        cluster_id="c",
        listen_addr="0.0.0.0:2377",
        advertise_addr=f"{own}:2377",
        data_path_addr=own,
    )
    told = WireGuardPlan(subnet="10.9.0.0/20", phase=WireGuardPhase.DEVICES)
    after = apply_wireguard_plan(facts, told, number=2, external_host="", can_migrate=True, managers=managers)
    assert after.tunnel is not None
    assert after.tunnel.configured_endpoints == given
