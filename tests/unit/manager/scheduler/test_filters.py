"""Scheduler filters: which nodes can run a task, and the reasons reported for the others."""

import pytest
from msgspec.structs import replace

from manager.scheduler.explain import explain_rejections
from manager.scheduler.filters import has_port_conflict
from manager.scheduler.requirements import NO_REQUIREMENTS, build_requirements
from shoal_common.api.changes import Put, TaskChange
from shoal_common.api.objects import Template
from shoal_common.api.reports import NodeDescription, TaskStatus
from shoal_common.api.specs import (
    ContainerSpec,
    DiscreteResource,
    GenericResource,
    NamedResource,
    Placement,
    Platform,
    PortConfig,
    Reservations,
    Resources,
    TaskSpec,
)
from shoal_common.api.states import Availability, NodeState, Role, TaskState
from tests.unit.manager.assertions import assert_wording
from tests.unit.manager.scheduler.scheduler_helpers import (
    GIB,
    after,
    node,
    placed,
    places,
    service,
    waiting,
    why,
)


# -- filters, and what they say ------------------------------------------------------------------------------
def test_only_ready_and_active_nodes_take_tasks() -> None:
    nodes = [
        node("down", state=NodeState.DOWN),
        node("new", state=NodeState.UNKNOWN),
        node("drained", availability=Availability.DRAIN),
        node("paused", availability=Availability.PAUSE),
    ]
    snapshot = placed(waiting(after(*nodes, service()), 1))
    assert why(snapshot) == "no suitable node (4 nodes not available for new tasks)"
    assert snapshot.tasks["s1-00001"].status.message == "pending task scheduling"
    snapshot = placed(after(node("good"), snapshot=snapshot))
    assert places(snapshot) == {"good": 1}
    assert snapshot.tasks["s1-00001"].status.err == ""


def test_task_reports_no_suitable_node_in_an_empty_cluster() -> None:
    assert why(placed(waiting(after(service()), 1))) == "no suitable node"


@pytest.mark.parametrize(
    ("constraint", "expected"),
    [
        ("node.id==a", "a"),
        ("node.id!=a", "b"),
        ("node.hostname == host-b", "b"),
        ("node.role==manager", "a"),
        ("node.role!=manager", "b"),
        ("node.platform.os==Linux", "a"),
        ("node.platform.arch==aarch64", "b"),
        ("node.platform.arch==amd64", "a"),
        ("node.labels.disk==SSD", "a"),
        ("node.labels.disk!=ssd", "b"),
        ("engine.labels.gpu==yes", "b"),
        ("node.ip==10.1.0.0/16", "b"),
        ("node.ip!=10.1.2.3", "a"),
    ],
)
def test_constraints_choose_nodes(constraint: str, expected: str) -> None:
    one = node("a", role=Role.MANAGER, disk="ssd", addr="10.0.0.1")
    other = node(
        "b",
        platform=Platform(os="windows", architecture="arm64"),
        engine_labels={"gpu": "yes"},
        addr="10.1.2.3",
    )
    snapshot = placed(waiting(after(one, other, service(constraints=(constraint,))), 1))
    assert places(snapshot) == {expected: 1}


def test_rejection_reasons_are_ordered_by_node_count() -> None:
    nodes = [
        node("a", disk="hdd"), node("b", disk="hdd"), node("c", disk="hdd"),
        node("d", disk="ssd", cpus=1), node("e", disk="ssd", cpus=1), node("f", state=NodeState.DOWN),
    ]  # fmt: skip
    snapshot = placed(waiting(after(*nodes, service(constraints=("node.labels.disk==ssd",), cpus=2)), 1))
    expected = (
        "scheduling constraints not satisfied on 3 nodes; insufficient resources on 2 nodes; 1 node not "
        "available for new tasks"
    )
    assert why(snapshot) == f"no suitable node ({expected})"


def test_reservations_never_exceed_node_capacity() -> None:
    snapshot = placed(
        waiting(after(node("a", memory=4 * GIB), node("b", memory=3 * GIB), service(memory=GIB)), 9)
    )
    assert places(snapshot) == {"a": 4, "b": 3}
    assert why(snapshot) == "no suitable node (insufficient resources on 2 nodes)"


def test_reservation_is_released_only_when_the_task_has_stopped() -> None:
    snapshot = placed(waiting(after(node("a", memory=GIB), service(memory=GIB)), 2))
    held = next(task.id for task in snapshot.tasks.values() if task.node_id)
    snapshot = placed(after(TaskChange(id=held, desired_state=TaskState.SHUTDOWN), snapshot=snapshot))
    assert places(snapshot) == {"a": 1}
    snapshot = placed(
        after(TaskChange(id=held, status=TaskStatus(state=TaskState.SHUTDOWN)), snapshot=snapshot)
    )
    assert places(snapshot) == {"a": 2}


def test_a_node_whose_memory_shrank_still_takes_tasks_that_reserve_none() -> None:
    snapshot = placed(waiting(after(node("a", memory=GIB), service("s1", memory=GIB), service("s2")), 1))
    shrunk = node("a", memory=GIB // 2).object
    snapshot = after(Put(object=shrunk, base=snapshot.nodes["a"].version), snapshot=snapshot)
    snapshot = placed(waiting(snapshot, 1, "s2"))
    assert places(snapshot, "s2") == {"a": 1}


def test_empty_placement_and_resources_add_no_requirements() -> None:
    asked = TaskSpec(
        container_spec=ContainerSpec(image="x"),
        placement=Placement(),
        resources=Resources(reservations=Reservations()),
    )
    assert build_requirements(Template(spec=asked)) is NO_REQUIREMENTS


def test_generic_resources_are_counted_whether_named_or_not() -> None:
    discrete = (GenericResource(discrete_resource_spec=DiscreteResource(kind="gpu", value=2)),)
    named = tuple(
        GenericResource(named_resource_spec=NamedResource(kind="gpu", value=f"uuid{n}")) for n in range(3)
    )
    snapshot = placed(
        waiting(after(node("a", generic=discrete), node("b", generic=named), node("c"), service(gpus=1)), 9)
    )
    assert places(snapshot) == {"a": 2, "b": 3}
    assert why(snapshot) == "no suitable node (insufficient resources on 3 nodes)"


def test_host_port_is_assigned_once_per_node() -> None:
    port = PortConfig(protocol="tcp", target_port=80, published_port=8080, publish_mode="host")
    snapshot = placed(
        waiting(after(node("a"), node("b"), service("s1", ports=(port,)), service("s2", ports=(port,))), 2)
    )
    assert places(snapshot) == {"a": 1, "b": 1}
    snapshot = placed(waiting(snapshot, 1, "s2"))
    assert why(snapshot, "s2") == "no suitable node (host-mode port already in use on 2 nodes)"


def test_host_port_conflicts_with_the_wildcard_address_but_not_with_another_address() -> None:
    def on(address: str) -> PortConfig:
        return PortConfig(
            protocol="tcp", target_port=80, published_port=8080, publish_mode="host", host_ip=address
        )

    services = (
        service("s1", ports=(on("10.0.0.1"),)),
        service("s2", ports=(on("10.0.0.2"),)),
        service("s3", ports=(on(""),)),
    )
    snapshot = after(node("a"), *services)
    for name in ("s1", "s2", "s3"):
        snapshot = placed(waiting(snapshot, 1, name))
    assert (places(snapshot, "s1"), places(snapshot, "s2"), places(snapshot, "s3")) == (
        {"a": 1},
        {"a": 1},
        {},
    )


def test_max_replicas_per_node_hold_on_every_node() -> None:
    snapshot = placed(waiting(after(node("a"), node("b"), service(max_replicas=2)), 6))
    assert places(snapshot) == {"a": 2, "b": 2}
    assert why(snapshot) == "no suitable node (max replicas per node limit exceed)"


def test_node_must_match_a_platform_of_the_image() -> None:
    arm = node("arm", platform=Platform(os="linux", architecture="aarch64"))
    snapshot = placed(
        waiting(after(node("amd"), arm, service(platforms=(Platform(os="linux", architecture="arm64"),))), 1)
    )
    assert places(snapshot) == {"arm": 1}
    snapshot = placed(
        waiting(
            after(
                service("s2", platforms=(Platform(os="windows", architecture="amd64"),)), snapshot=snapshot
            ),
            1,
            "s2",
        )
    )
    assert why(snapshot, "s2") == "no suitable node (unsupported platform on 2 nodes)"


def test_a_node_needs_the_plugins_that_a_task_names() -> None:
    local = ({"Type": "Volume", "Name": "local"}, {"Type": "Log", "Name": "json-file"})
    rich = (*local, {"Type": "Volume", "Name": "nfs:latest"}, {"Type": "Log", "Name": "gelf"})
    snapshot = after(
        node("a", plugins=local),
        node("b", plugins=rich),
        service("s1", volume_driver="nfs"),
        service("s2", log_driver="gelf"),
    )
    snapshot = placed(waiting(waiting(snapshot, 1, "s1"), 1, "s2"))
    assert (places(snapshot, "s1"), places(snapshot, "s2")) == ({"b": 1}, {"b": 1})
    snapshot = placed(waiting(after(service("s3", volume_driver="ceph"), snapshot=snapshot), 1, "s3"))
    assert why(snapshot, "s3") == "no suitable node (missing plugin on 2 nodes)"


def test_only_tasks_on_an_overlay_need_a_node_in_the_routing_mesh() -> None:
    user = replace(node("a").object, description=NodeDescription(hostname="host-a", in_routing_mesh=False))
    snapshot = after(
        Put(object=user),
        node("b"),
        service("s1", networks=("front",)),
        service("s2", networks=("host",)),
        service("s3"),
    )
    snapshot = placed(waiting(waiting(waiting(snapshot, 2, "s1"), 2, "s2"), 2, "s3"))
    assert places(snapshot, "s1") == {"b": 2}
    assert places(snapshot, "s2").keys() | places(snapshot, "s3").keys() == {"a", "b"}
    alone = placed(waiting(after(Put(object=user), service("s1", networks=("front",))), 1))
    assert why(alone) == "no suitable node (overlay networks not supported on 1 node)"
    (refusal,) = explain_rejections(alone, alone.tasks["s1-00001"])
    assert_wording("explanations", "no overlay support", refusal.reasons)


def test_malformed_constraint_matches_no_node() -> None:
    snapshot = placed(waiting(after(node("a"), service(constraints=("what",))), 1))
    assert why(snapshot) == "no suitable node (scheduling constraints not satisfied on 1 node)"


@pytest.mark.parametrize(
    ("one", "other", "conflicts"),
    [
        (("tcp", 80, "192.0.2.1"), ("tcp", 80, ""), True),
        (("tcp", 80, "192.0.2.1"), ("tcp", 80, "192.0.2.1"), True),
        (("tcp", 80, "192.0.2.1"), ("tcp", 80, "192.0.2.2"), False),
        (("tcp", 80, ""), ("udp", 80, ""), False),
        (("tcp", 80, ""), ("tcp", 81, ""), False),
    ],
)
def test_host_ports_conflict_if_their_addresses_overlap(one, other, conflicts):
    assert has_port_conflict(one, other) == conflicts
    assert has_port_conflict(other, one) == conflicts
