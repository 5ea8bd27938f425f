"""Endpoint updates: which services, peers and keys a node receives, and which backends get traffic."""

import pytest
from msgspec.structs import replace

from manager.dispatcher.affected_sessions import find_affected_objects
from manager.dispatcher.endpoint_cache import EndpointCache
from manager.dispatcher.endpoints import build_full_update, build_incremental_update
from manager.queries.availability.serving import SHUTDOWN_MESSAGE
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.changes import Change, Put, Remove, TaskChange
from shoal_common.api.cluster_spec import WEB_NODES_LABEL
from shoal_common.api.ingress.web import Web, WebRoute, WebSite
from shoal_common.api.network.endpoint import DataKey, EndpointUpdate, ServiceNetwork
from shoal_common.api.objects import (
    Attachment,
    Endpoint,
    Network,
    Node,
    NodeStatus,
    Service,
    Task,
    VirtualIP,
)
from shoal_common.api.reports import TaskStatus
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    EndpointSpec,
    NetworkAttachmentConfig,
    NetworkSpec,
    PortConfig,
    ServiceSpec,
    TaskSpec,
)
from shoal_common.api.states import Kind, NodeState, TaskState
from testkit.snapshots import apply_changes, new_cluster

PORT = PortConfig(protocol="tcp", target_port=80, published_port=8080, publish_mode="ingress")
HOST_PORT = PortConfig(protocol="tcp", target_port=80, published_port=8081, publish_mode="host")


def node(node_id: str, number: int, state: NodeState = NodeState.READY) -> Put:
    addr = f"192.168.0.{number}"
    return Put(
        object=Node(
            id=node_id,
            number=number,
            status=NodeStatus(state=state, addr=addr),
            data_path_addr=addr if number > 1 else "",
        )
    )


def service(
    service_id: str, network: str | None, *, ports: tuple[PortConfig, ...] = (), mode: str = ""
) -> Put:
    networks = () if network is None else (NetworkAttachmentConfig(target=network, aliases=("alias",)),)
    vips = [VirtualIP(network_id="ing", addr="10.255.0.9/20")] if ports else []
    if network is not None:
        vips.append(VirtualIP(network_id=network, addr="" if mode == "dnsrr" else "10.0.1.2/24"))
    return Put(
        object=Service(
            id=service_id,
            spec=ServiceSpec(
                name=f"name-{service_id}",
                task_template=TaskSpec(networks=networks),
                endpoint_spec=EndpointSpec(mode=mode),
            ),
            endpoint=Endpoint(ports=ports, virtual_ips=tuple(vips)),
        )
    )


def task(
    task_id: str, service_id: str, node_id: str, network: str | None, *, state: TaskState = TaskState.RUNNING
) -> Put:
    attachments = (
        ()
        if network is None
        else (Attachment(network_id=network, address=f"10.0.1.{10 + int(task_id[1:])}/24"),)
    )
    return Put(
        object=Task(
            id=task_id, service_id=service_id, template_version=2, slot=int(task_id[1:]), node_id=node_id,
            status=TaskStatus(state=state), attachments=attachments,
        )
    )  # fmt: skip


BASE = apply_changes(
    EMPTY_SNAPSHOT,
    Put(object=new_cluster(data_path_port=4790, mark_base=12)),
    node("n1", 1), node("n2", 2), node("n3", 0),
    Put(object=Network(id="net1", spec=NetworkSpec(name="front"), subnet="10.0.1.0/24", gateway="10.0.1.1", vni=4097)),
    Put(object=Network(id="net2", spec=NetworkSpec(name="back"), subnet="10.0.2.0/24", gateway="10.0.2.1", vni=4098)),
    Put(object=Network(id="ing", spec=NetworkSpec(name="ingress", ingress=True), subnet="10.255.0.0/20")),
)  # fmt: skip
FRONT = apply_changes(
    BASE, service("s1", "net1"), service("s2", "net2"), service("s3", None, ports=(PORT, HOST_PORT))
)


def told(snapshot: Snapshot, node_id: str = "n1") -> EndpointUpdate:
    return build_full_update(EndpointCache(snapshot), node_id)[1]


def names(update: EndpointUpdate) -> list[str]:
    return [one.service_id for one in update.services]


def test_every_node_knows_its_peers_and_the_clusters_settings() -> None:
    update = told(BASE)
    assert update.complete
    assert update.peers is not None
    assert [(one.node_id, one.number, one.addr) for one in update.peers] == [
        ("n1", 1, "192.168.0.1"),
        ("n2", 2, "192.168.0.2"),
    ]
    assert (update.vxlan_port, update.mark_base, update.ingress_subnet) == (4790, 12, "10.255.0.0/20")


def test_node_receives_services_on_its_networks_and_those_with_published_ports() -> None:
    snapshot = apply_changes(
        FRONT, task("t1", "s1", "n1", "net1"), task("t2", "s1", "n2", "net1"), task("t3", "s2", "n2", "net2")
    )
    update = told(snapshot)
    assert names(update) == ["s1", "s3"]
    assert update.networks is not None
    assert [one.network_id for one in update.networks] == ["net1"]
    web, published = update.services
    assert web.networks == (ServiceNetwork(network_id="net1", vip="10.0.1.2", aliases=("alias",)),)
    assert [(one.task_id, one.node_id, one.addresses) for one in web.backends] == [
        ("t1", "n1", {"net1": "10.0.1.11"}),
        ("t2", "n2", {"net1": "10.0.1.12"}),
    ]
    assert web.backends[0].container_name == "name-s1.1.t1"
    assert (published.ports, published.networks) == ((PORT,), ())
    assert names(told(snapshot, "n3")) == ["s3"]


def test_dnsrr_service_has_a_network_entry_without_a_vip() -> None:
    snapshot = apply_changes(
        BASE,
        service("s1", "net1", mode="dnsrr"),
    )
    snapshot = apply_changes(snapshot, task("t1", "s1", "n1", "net1"))
    [web] = told(snapshot).services
    assert web.dnsrr
    assert web.networks == (ServiceNetwork(network_id="net1", vip="", aliases=("alias",)),)


@pytest.mark.parametrize(
    ("change", "listed", "ready"),
    [
        (TaskChange(id="t1", status=TaskStatus(state=TaskState.RUNNING)), True, True),
        (TaskChange(id="t1", status=TaskStatus(state=TaskState.RUNNING, ready=False)), True, False),
        (
            TaskChange(id="t1", status=TaskStatus(state=TaskState.RUNNING), desired_state=TaskState.COMPLETE),
            True,
            True,
        ),
        (
            TaskChange(id="t1", status=TaskStatus(state=TaskState.RUNNING), desired_state=TaskState.SHUTDOWN),
            True,
            False,
        ),
        (
            TaskChange(id="t1", status=TaskStatus(state=TaskState.RUNNING), desired_state=TaskState.REMOVE),
            True,
            False,
        ),
        (TaskChange(id="t1", status=TaskStatus(state=TaskState.STARTING)), True, False),
        (TaskChange(id="t1", status=TaskStatus(state=TaskState.FAILED)), False, False),
    ],
)
def test_backend_is_ready_only_if_its_task_is_running_ready_and_not_stopping(
    change: TaskChange, listed: bool, ready: bool
) -> None:
    snapshot = apply_changes(
        apply_changes(
            FRONT, task("t1", "s1", "n1", "net1", state=TaskState.ASSIGNED), task("t2", "s1", "n1", "net1")
        ),
        change,
    )
    backends = {one.task_id: one.ready for one in told(snapshot).services[0].backends}
    assert ("t1" in backends, backends.get("t1", False)) == (listed, ready)


def test_tasks_of_a_lost_node_take_no_traffic() -> None:
    snapshot = apply_changes(FRONT, task("t1", "s1", "n1", "net1"), task("t2", "s1", "n2", "net1"))
    snapshot = apply_changes(
        snapshot,
        Put(
            object=replace(snapshot.nodes["n2"], status=NodeStatus(state=NodeState.DOWN)),
            base=snapshot.nodes["n2"].version,
        ),
    )
    assert [one.ready for one in told(snapshot).services[0].backends] == [True, False]


# -- steps ---------------------------------------------------------------------------------------------------
class Told:
    """A node that hears every update."""

    def __init__(self, snapshot: Snapshot, node_id: str = "n1", *, moved: bool = True) -> None:
        self.node_id = node_id
        self.views = EndpointCache(snapshot)
        self.plane, _ = build_full_update(self.views, node_id)
        self.moved = moved

    def hears(self, snapshot: Snapshot) -> EndpointUpdate | None:
        changes = snapshot.changes_since(self.views.snapshot)
        assert changes is not None
        reached = self.views.advance(snapshot, find_affected_objects(self.views.snapshot, snapshot, changes))
        self.plane, update = build_incremental_update(
            self.views, self.node_id, self.plane, reached.services, networks_changed=self.moved
        )
        return update


def test_backend_is_abandoned_only_if_it_is_shut_down_on_a_lost_node() -> None:
    snapshot = apply_changes(FRONT, task("t1", "s1", "n1", "net1"), task("t2", "s1", "n2", "net1"))
    client = Told(snapshot)

    def flags_after(change: Change) -> tuple[bool, bool]:
        nonlocal snapshot
        snapshot = apply_changes(snapshot, change)
        client.hears(snapshot)
        backend = client.plane.services["s1"].backends[1]
        return backend.node_lost, backend.abandoned

    def set_status(state: NodeState, message: str = "") -> Put:
        server = snapshot.nodes["n2"]
        status = replace(server.status, state=state, message=message)
        return Put(object=replace(server, status=status), base=server.version)

    assert flags_after(set_status(NodeState.DOWN)) == (True, False)
    assert flags_after(TaskChange(id="t2", desired_state=TaskState.SHUTDOWN)) == (True, True)
    assert flags_after(set_status(NodeState.DOWN, SHUTDOWN_MESSAGE)) == (False, False)
    assert flags_after(set_status(NodeState.READY)) == (False, False)


def test_incremental_update_contains_only_changes() -> None:
    snapshot = apply_changes(FRONT, task("t1", "s1", "n1", "net1"))
    node = Told(snapshot)
    snapshot = apply_changes(
        snapshot, TaskChange(id="t1", status=TaskStatus(state=TaskState.RUNNING, message="still"))
    )
    assert node.hears(snapshot) is None
    snapshot = apply_changes(snapshot, TaskChange(id="t1", desired_state=TaskState.SHUTDOWN))
    update = node.hears(snapshot)
    assert update is not None
    assert (update.version, update.complete, update.peers, update.networks) == (
        snapshot.version,
        False,
        None,
        None,
    )
    assert names(update) == ["s1"]
    assert not update.services[0].backends[0].ready
    assert node.plane.services["s1"] == update.services[0]


def test_node_receives_a_network_and_its_services_while_it_has_a_task_on_it() -> None:
    snapshot = apply_changes(FRONT, task("t1", "s1", "n1", "net1"), task("t2", "s2", "n2", "net2"))
    node = Told(snapshot)
    snapshot = apply_changes(snapshot, task("t3", "s2", "n1", "net2"))
    update = node.hears(snapshot)
    assert update is not None
    assert update.networks is not None
    assert [one.network_id for one in update.networks] == ["net1", "net2"]
    assert [one.task_id for one in update.services[0].backends] == ["t2", "t3"]
    snapshot = apply_changes(snapshot, TaskChange(id="t3", status=TaskStatus(state=TaskState.FAILED)))
    update = node.hears(snapshot)
    assert update is not None
    assert update.removed_services == ("s2",)
    assert update.networks is not None
    assert [one.network_id for one in update.networks] == ["net1"]


def test_removed_service_loses_its_vip_immediately_and_its_backends_with_its_tasks() -> None:
    snapshot = apply_changes(FRONT, task("t1", "s1", "n1", "net1"), task("t2", "s1", "n2", "net1"))
    node = Told(snapshot)
    snapshot = apply_changes(
        snapshot,
        Remove(kind=Kind.SERVICE, id="s1"),
        *(TaskChange(id=one, desired_state=TaskState.REMOVE) for one in ("t1", "t2")),
    )
    update = node.hears(snapshot)
    assert update is not None
    [left] = update.services
    assert (left.networks, left.ports, [one.ready for one in left.backends]) == ((), (), [False, False])
    snapshot = apply_changes(snapshot, Remove(kind=Kind.TASK, id="t1"), Remove(kind=Kind.TASK, id="t2"))
    update = node.hears(snapshot)
    assert update is not None
    assert update.removed_services == ("s1",)


def test_node_receives_only_changed_backends_and_peers() -> None:
    snapshot = apply_changes(FRONT, *(task(f"t{number}", "s1", "n1", "net1") for number in range(1, 7)))
    node = Told(snapshot)
    known = node.plane
    snapshot = apply_changes(
        snapshot,
        TaskChange(id="t1", desired_state=TaskState.SHUTDOWN),
        Remove(kind=Kind.TASK, id="t2"),
        Put(object=replace(snapshot.nodes["n3"], number=3), base=snapshot.nodes["n3"].version),
    )
    update = node.hears(snapshot)
    assert update is not None
    assert (update.services, update.peers) == ((), None)
    [changes] = update.backend_changes
    assert ([one.task_id for one in changes.backends], changes.removed) == (["t1"], ("t2",))
    assert changes.apply_to(known.services["s1"]) == node.plane.services["s1"]
    assert update.peer_changes is not None
    assert [one.node_id for one in update.peer_changes.peers] == ["n3"]


@pytest.mark.parametrize(
    ("change", "is_awaited"),
    [
        (TaskChange(id="t1", desired_state=TaskState.SHUTDOWN), True),
        (TaskChange(id="t1", status=TaskStatus(state=TaskState.RUNNING, ready=False)), True),
        (TaskChange(id="t1", status=TaskStatus(state=TaskState.FAILED)), False),
        (TaskChange(id="t6", status=TaskStatus(state=TaskState.RUNNING)), False),
        (task("t7", "s1", "n2", "net1", state=TaskState.ASSIGNED), False),
        (task("t7", "s2", "n1", "net2"), True),  # it brings its network, which other things may wait for
        (Put(object=replace(FRONT.nodes["n3"], number=3), base=1), True),
    ],
)
def test_update_is_awaited_if_it_deregisters_a_live_task_or_adds_a_network_or_peer(
    change: Change, is_awaited: bool
) -> None:
    snapshot = apply_changes(
        FRONT,
        *(task(f"t{number}", "s1", "n1", "net1") for number in range(1, 6)),
        task("t6", "s1", "n1", "net1", state=TaskState.STARTING),
    )
    update = Told(snapshot).hears(apply_changes(snapshot, change))
    assert update is not None
    assert update.awaited is is_awaited


# -- encrypted networks --------------------------------------------------------------------------------------
KEYS = (DataKey(id=1, key=b"a" * 32), DataKey(id=2, key=b"b" * 32))


def encrypted(snapshot: Snapshot) -> Snapshot:
    """The same with `net2` encrypted, and the cluster's keys."""
    cluster, net = snapshot.cluster, snapshot.networks["net2"]
    assert cluster is not None
    spec = replace(net.spec, options={"encrypted": ""})
    return apply_changes(
        snapshot,
        Put(object=replace(cluster, data_keys=KEYS), base=cluster.version),
        Put(object=replace(net, spec=spec), base=net.version),
    )


def test_backend_delta_does_not_hide_simultaneous_cluster_or_peer_changes() -> None:
    snapshot = encrypted(FRONT)
    site = WebSite(routes=(WebRoute(host="app.example.org", port=80),), ports={80: 32767})
    named = Service(id="s4", endpoint=Endpoint(web=site), extensions=Extensions(web=Web(routes=site.routes)))
    snapshot = apply_changes(
        snapshot, Put(object=named), *(task(f"t{number}", "s2", "n1", "net2") for number in range(1, 7))
    )
    cluster, peer = snapshot.cluster, snapshot.nodes["n3"]
    assert cluster is not None
    elsewhere = replace(cluster.spec, labels={WEB_NODES_LABEL: "node.labels.edge==yes"})
    for other in (
        Put(object=replace(cluster, data_keys=KEYS[1:]), base=cluster.version),
        Put(object=replace(cluster, data_path_port=4791), base=cluster.version),
        Put(object=replace(cluster, spec=elsewhere), base=cluster.version),
        Put(object=replace(peer, number=3), base=peer.version),
    ):
        node = Told(snapshot, moved=False)
        later = apply_changes(snapshot, TaskChange(id="t1", desired_state=TaskState.SHUTDOWN), other)
        assert node.hears(later) is not None
        assert node.plane == build_full_update(EndpointCache(later), "n1")[0]


def test_service_leaves_a_network_when_its_last_task_there_ends() -> None:
    snapshot = apply_changes(FRONT, *(task(f"t{number}", "s1", "n2", "net1") for number in range(1, 7)))
    snapshot = apply_changes(snapshot, task("t7", "s1", "n2", "net2"), task("t8", "s2", "n1", "net2"))
    node = Told(snapshot, moved=False)
    assert "s1" in node.plane.services
    update = node.hears(
        apply_changes(snapshot, TaskChange(id="t7", status=TaskStatus(state=TaskState.FAILED)))
    )
    assert update is not None
    assert update.removed_services == ("s1",)


def test_update_for_a_lagging_node_has_the_latest_version() -> None:
    snapshot = apply_changes(FRONT, *(task(f"t{number}", "s1", "n1", "net1") for number in range(1, 7)))
    node = Told(snapshot, moved=False)
    slow = node.plane
    snapshot = apply_changes(snapshot, TaskChange(id="t1", desired_state=TaskState.SHUTDOWN))
    node.hears(snapshot)
    snapshot = apply_changes(snapshot, task("t7", "s2", "n2", "net2"))
    node.hears(snapshot)
    _, update = build_incremental_update(node.views, "n1", slow, ["s1"], networks_changed=False)
    assert update is not None
    assert update.version == snapshot.version


def test_keys_are_sent_only_to_nodes_on_encrypted_networks() -> None:
    snapshot = apply_changes(encrypted(FRONT), task("t1", "s1", "n1", "net1"), task("t2", "s2", "n2", "net2"))
    assert told(snapshot, "n1").data_keys == ()
    assert told(snapshot, "n2").data_keys == KEYS


def test_node_has_keys_only_while_it_has_a_task_on_an_encrypted_network() -> None:
    snapshot = encrypted(FRONT)
    plane, _ = build_full_update(EndpointCache(snapshot), "n1")
    snapshot = apply_changes(snapshot, task("t2", "s2", "n1", "net2"))
    plane, update = build_incremental_update(
        EndpointCache(snapshot), "n1", plane, ["s2"], networks_changed=True
    )
    assert update is not None
    assert update.data_keys == KEYS
    snapshot = apply_changes(snapshot, Remove(kind=Kind.TASK, id="t2"))
    plane, update = build_incremental_update(
        EndpointCache(snapshot), "n1", plane, ["s2"], networks_changed=True
    )
    assert update is not None
    assert update.data_keys == ()


def test_key_rotation_sends_only_the_keys() -> None:
    snapshot = apply_changes(encrypted(FRONT), task("t2", "s2", "n1", "net2"))
    plane, _ = build_full_update(EndpointCache(snapshot), "n1")
    assert snapshot.cluster is not None
    rotated = (*KEYS, DataKey(id=3, key=b"c" * 32))
    snapshot = apply_changes(
        snapshot, Put(object=replace(snapshot.cluster, data_keys=rotated), base=snapshot.cluster.version)
    )
    plane, update = build_incremental_update(EndpointCache(snapshot), "n1", plane, (), networks_changed=False)
    assert update is not None
    assert (update.data_keys, update.peers, update.networks, update.services) == (rotated, None, None, ())
    assert (
        build_incremental_update(EndpointCache(snapshot), "n1", plane, (), networks_changed=False)[1] is None
    )


@pytest.mark.parametrize("is_attached", [True, False])
@pytest.mark.parametrize("state", [TaskState.RUNNING, TaskState.SHUTDOWN])
def test_removed_service_leaves_nothing_in_the_cache(is_attached: bool, state: TaskState) -> None:
    network = "net1" if is_attached else None
    snapshot = apply_changes(BASE, service("s1", network), task("t1", "s1", "n1", network))
    node = Told(snapshot)
    for change in (
        Remove(kind=Kind.SERVICE, id="s1"),
        TaskChange(id="t1", status=TaskStatus(state=state)),
        Remove(kind=Kind.TASK, id="t1"),
    ):
        snapshot = apply_changes(snapshot, change)
        node.hears(snapshot)
    # A session that lags behind still asks for the service.
    assert node.views.get_endpoint("s1") is None
    assert not node.views.is_in_scope("s1", {})
    assert not [name for name, table in vars(node.views).items() if isinstance(table, dict) and "s1" in table]


@pytest.mark.parametrize(
    ("fields", "is_expected"),
    [
        ({"desired_state": TaskState.READY}, True),
        ({"quick_failures": 1}, True),
        ({"quick_failures": 2}, False),
        ({"quick_failures": 2, "has_recovered": True}, True),
        ({"desired_state": TaskState.SHUTDOWN}, False),
    ],
)
def test_nodes_learn_whether_a_task_is_on_its_way_before_it_has_a_node(
    fields: dict, is_expected: bool
) -> None:
    cache = EndpointCache(FRONT)
    successor = replace(task("t1", "s3", "", None, state=TaskState.NEW).object, **fields)
    for change, expected in ((Put(object=successor), is_expected), (Remove(kind=Kind.TASK, id="t1"), False)):
        before, (sent, _) = cache.snapshot, build_full_update(cache, "n1")
        after = apply_changes(before, change)
        scope = cache.advance(after, find_affected_objects(before, after, after.changes_since(before)))
        sent, _ = build_incremental_update(cache, "n1", sent, scope.services, networks_changed=False)
        assert sent.services["s3"].expects_task == told(after).services[0].expects_task == expected
