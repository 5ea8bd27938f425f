"""Nodes that do not reach each other are named once, with cause and cure, also if only one of them
noticed.
"""

import pytest
from msgspec.structs import replace

from manager.leader.membership import mark_node_left
from shoal_common.api.changes import Put
from shoal_common.api.features import FEATURE_LEVEL, MIN_FEATURE_LEVEL
from shoal_common.api.network.wireguard import WireGuardStatus
from shoal_common.api.objects import NodeStatus, RaftMember
from shoal_common.api.reports import NodeDescription
from shoal_common.api.specs import NodeSpec
from shoal_common.api.states import NodeState, Role
from testkit.snapshots import new_cluster
from tests.remedies.admission import status
from tests.unit.manager.assertions import assert_problem, assert_wording
from tests.unit.manager.orchestrator.conftest import World
from worker.data_plane.problem_reporter import describe_lost_address


def say(world: World, name: str, *unreachable: str, level: int = FEATURE_LEVEL) -> None:
    node = world.now.nodes[name]
    description = replace(node.description, hostname=name, unreachable=unreachable, feature_level=level)
    world.do(Put(object=replace(node, description=description), base=node.version))


@pytest.mark.parametrize(
    ("said", "nodes", "pairs"),
    [
        ({"n1": ("n2",)}, ["n1", "n2"], 1),
        ({"n1": ("n2",), "n2": ("n1",)}, ["n1", "n2"], 1),
        ({"n3": ("n1", "n2"), "n2": ("n3",)}, ["n1", "n2", "n3"], 2),
        ({"n1": ("n2", "n3"), "n2": ("n3",)}, ["n1", "n2", "n3"], 3),
    ],
)
def test_all_that_do_not_reach_each_other_are_one_entry(said, nodes, pairs) -> None:
    world = World(nodes=4)
    for name in ("n1", "n2", "n3", "n4"):
        say(world, name, *said.get(name, ()))
    [trouble] = status(world.now, at=world.at.wall).problems
    assert_problem(trouble, "nodes_unreachable", nodes=nodes, pairs=pairs)
    assert_wording("problems", f"nodes unreachable, pairs={pairs}", trouble.title)
    assert trouble.remediation.command == "shoal doctor"
    assert "4789/udp" in trouble.reason


def test_nodes_that_are_gone_are_left_out() -> None:
    world = World()
    say(world, "n1", "n3", "gone")
    say(world, "n3", "n1", "n2", "gone")
    world.change_node("n3", state=NodeState.DOWN)
    assert [one.type_key for one in status(world.now, at=world.at.wall).problems] == ["node-down"]


def test_a_host_with_another_address_is_blamed_on_no_firewall() -> None:
    """The others send to its former address."""
    world = World()
    say(world, "n1", "n2")
    say(world, "n2", "n1")
    node = world.now.nodes["n2"]
    description = replace(node.description, problems=(describe_lost_address("10.0.0.2"),))
    world.do(Put(object=replace(node, description=description), base=node.version))
    [trouble] = status(world.now, at=world.at.wall).problems
    assert trouble.reason == describe_lost_address("10.0.0.2")


def test_in_a_tunnel_they_need_a_relay() -> None:
    world = World(nodes=2)
    cluster = world.now.cluster or new_cluster()
    world.do(Put(object=replace(cluster, wireguard="10.9.0.0/20"), base=cluster.version))
    for name, other in (("n1", "n2"), ("n2", "n1")):
        say(world, name, other)
        node = world.now.nodes[name]
        description = replace(node.description, wireguard=WireGuardStatus(key=name))
        world.do(Put(object=replace(node, description=description), base=node.version))
    [trouble] = status(world.now, at=world.at.wall).problems
    assert trouble.remediation is not None
    assert trouble.remediation.command == "shoal node update --relay NODE"
    assert "51820/udp" in trouble.remediation.text


def test_a_host_that_left_by_itself_is_no_problem() -> None:
    world = World()
    node = world.now.nodes["n2"]
    world.do(Put(object=mark_node_left(node), base=node.version))
    said = status(world.now, at=world.at.wall)
    assert said.problems == ()
    assert [one.remediation and one.remediation.command for one in said.notes] == ["shoal node rm n2"]


def test_a_host_that_joined_and_never_connected_needs_an_open_port() -> None:
    world = World()
    say(world, "n1")
    cluster = world.now.cluster or new_cluster()
    world.do(Put(object=replace(cluster, wireguard="10.9.0.0/20"), base=cluster.version))
    node = world.now.nodes["n2"]
    admitted = replace(node, description=NodeDescription(), status=NodeStatus(state=NodeState.DOWN))
    world.do(Put(object=admitted, base=node.version))
    [trouble] = status(world.now, at=world.at.wall).problems
    assert_problem(trouble, "node_never_connected", port="51820/udp")
    assert "51820/udp" in trouble.reason
    assert trouble.remediation is not None
    assert trouble.remediation.command == "shoal node rm --force n2"


@pytest.mark.parametrize(
    ("subnet", "command"), [("", "shoal doctor"), ("10.9.0.0/20", "shoal swarm update --wireguard-mtu 1210")]
)
def test_paths_that_drop_large_packets_are_one_problem_with_the_smallest_mtu(
    subnet: str, command: str
) -> None:
    world = World(nodes=3)
    cluster = world.now.cluster or new_cluster(id="c1")
    world.do(Put(object=replace(cluster, wireguard=subnet), base=cluster.version))
    for name, path_mtus in (("n1", {"n2": 1310, "removed": 600}), ("n3", {"n2": 1210})):
        node = world.now.nodes[name]
        description = replace(node.description, path_mtus=path_mtus)
        world.do(Put(object=replace(node, description=description), base=node.version))
    [problem] = status(world.now, at=world.at.wall).problems
    assert (problem.ids, problem.remediation.command) == (("n1", "n2", "n3"), command)


def change_node(world, name, **fields):
    node = world.now.nodes[name]
    world.do(Put(object=replace(node, **fields), base=node.version))


def make_managers(world, *names):
    for name in names:
        change_node(world, name, spec=NodeSpec(role=Role.MANAGER), member=RaftMember(addr=name))


def list_commands(world):
    result = status(world.now, at=world.at.wall)
    return [one.remediation.command for one in (*result.problems, *result.notes)]


def test_outdated_worker_is_not_recommended_as_the_third_manager():
    world = World()
    make_managers(world, "n1", "n2")
    say(world, "n3", level=MIN_FEATURE_LEVEL)
    assert list_commands(world) == ["shoal swarm join-token manager"]


@pytest.mark.parametrize("how", ["down", "never connected"])
def test_manager_that_never_joined_raft_is_demoted_before_its_removal(how):
    world = World()
    make_managers(world, "n1")
    node = replace(
        world.now.nodes["n2"], spec=NodeSpec(role=Role.MANAGER), status=NodeStatus(state=NodeState.DOWN)
    )
    if how == "never connected":
        node = replace(node, description=NodeDescription())
    world.do(Put(object=node, base=node.version))
    assert list_commands(world) == ["shoal node demote n2"]
