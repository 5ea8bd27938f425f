"""Store changes reach every session that they affect, so incremental updates add up to the full state."""

from collections.abc import Mapping
from random import Random

import pytest
from msgspec.structs import replace

from manager.dispatcher import assign
from manager.dispatcher.affected_sessions import find_affected_objects
from manager.dispatcher.endpoint_cache import EndpointCache
from manager.dispatcher.endpoints import build_full_update
from manager.dispatcher.session import NodeSession, SessionContext
from manager.dispatcher.sessions import SessionRegistry
from manager.store.apply import apply_change_set
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.assignment import AssignedTask, Assignments, Endpoints, Hello, ToNode
from shoal_common.api.changes import Change, ChangeSet, Put, Remove, TaskChange
from shoal_common.api.cluster_spec import WEB_NODES_LABEL, ClusterSpec
from shoal_common.api.features import FEATURE_LEVEL, MIN_FEATURE_LEVEL
from shoal_common.api.ingress.web import Web, WebProxyConfig, WebRoute, WebSite
from shoal_common.api.network.endpoint import NetworkAttachment, ServiceEndpoint
from shoal_common.api.objects import (
    Attachment,
    Endpoint,
    Network,
    Node,
    NodeStatus,
    Secret,
    Service,
    Task,
    VirtualIP,
)
from shoal_common.api.reports import NodeDescription, TaskStatus
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    ContainerSpec,
    EndpointSpec,
    NetworkAttachmentConfig,
    NetworkSpec,
    NodeSpec,
    PortConfig,
    SecretReference,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
)
from shoal_common.api.states import Kind, NodeState, Role, TaskState
from testkit.snapshots import new_cluster
from tests.soak import seeds
from worker.assignments import AssignmentSet
from worker.assignments import apply_assignments as assigned_after
from worker.data_plane.plan.node_state import EndpointView, apply_endpoint_update

NODES = ("n1", "n2")
SITE = WebSite(routes=(WebRoute(host="app.example.org", port=80),), ports={80: 32767})
PORT = PortConfig(protocol="tcp", target_port=80, published_port=8080, publish_mode="ingress")


def some_service(rng: Random, snapshot: Snapshot) -> Change:
    service_id = rng.choice(("s1", "s2", "s3"))
    present = snapshot.services.get(service_id)
    network = rng.choice(("net1", "net2"))
    vips = rng.choice(((), (VirtualIP(network_id=network, addr=f"10.0.{network[3:]}.9/24"),)))
    service = Service(
        id=service_id,
        spec=ServiceSpec(
            name=service_id,
            task_template=TaskSpec(
                container_spec=ContainerSpec(
                    secrets=rng.choice(((), (SecretReference(secret_id="u", secret_name="users"),)))
                ),
                networks=(NetworkAttachmentConfig(target=network, aliases=rng.choice(((), ("a",)))),),
            ),
            endpoint_spec=EndpointSpec(mode=rng.choice(("", "dnsrr"))),
        ),
        endpoint=rng.choice(
            (None, Endpoint(virtual_ips=vips), Endpoint(virtual_ips=vips, ports=(PORT,)), Endpoint(web=SITE))
        ),
        extensions=Extensions(
            web=rng.choice((None, Web(routes=SITE.routes, auth="users"), Web(routes=SITE.routes, cert="pem")))
        ),
    )
    return Put(object=service, base=0 if present is None else present.version)


def some_task(rng: Random, snapshot: Snapshot) -> Change:
    # No id is used twice.
    task_id = rng.choice((*sorted(snapshot.tasks)[-6:], f"t{snapshot.version}"))
    present = snapshot.tasks.get(task_id)
    if present is None:
        service = snapshot.services.get(rng.choice(("s1", "s2", "s3")))
        network = rng.choice(("net1", "net2"))
        attachments = rng.choice(
            ((), (Attachment(network_id=network, address=f"10.0.{network[3:]}.{rng.randint(10, 20)}/24"),))
        )
        status = TaskStatus(state=rng.choice((TaskState.PENDING, TaskState.ASSIGNED, TaskState.RUNNING)))
        return Put(
            object=Task(
                id=task_id,
                service_id="none" if service is None else service.id,
                template_version=0 if service is None else service.template_version,
                slot=1,
                node_id=rng.choice(NODES),
                status=status,
                attachments=attachments,
            )
        )
    return rng.choice(
        (
            TaskChange(
                id=task_id,
                status=TaskStatus(state=rng.choice([one for one in TaskState if one >= present.state])),
            ),
            TaskChange(id=task_id, status=TaskStatus(state=present.state, ready=rng.random() < 0.5)),
            TaskChange(id=task_id, desired_state=max(present.desired_state, TaskState.SHUTDOWN)),
            Remove(kind=Kind.TASK, id=task_id),
        )
    )


def some_change(rng: Random, snapshot: Snapshot) -> Change:
    kind = rng.randrange(14)
    if kind < 2:
        return some_service(rng, snapshot)
    if kind < 8:
        return some_task(rng, snapshot)
    if kind == 8:
        return Remove(kind=Kind.SERVICE, id=rng.choice(("s1", "s2", "s3")))
    if kind == 9:
        return some_network(rng, snapshot)
    if kind in (10, 13):
        secret = snapshot.secrets.get("u")
        if secret is None:
            return Put(object=Secret(id="u", spec=SecretSpec(name="users", data=b"a:b")))
        if rng.random() < 0.5:
            return Remove(kind=Kind.SECRET, id="u")
        return Put(
            object=replace(secret, spec=replace(secret.spec, data=rng.choice((b"a:b", b"a:c", b"a")))),
            base=secret.version,
        )
    if kind == 11 and snapshot.cluster is not None:
        labels = rng.choice(({}, {WEB_NODES_LABEL: "node.labels.edge==yes"}))
        return Put(
            object=replace(snapshot.cluster, spec=ClusterSpec(labels=labels)), base=snapshot.cluster.version
        )
    node = snapshot.nodes[rng.choice(NODES)]
    wanted = rng.choice(
        (
            replace(node, number=node.number + 1),
            replace(node, spec=NodeSpec(labels={"edge": rng.choice(("yes", "no"))})),
            replace(node, status=NodeStatus(state=rng.choice((NodeState.READY, NodeState.DOWN)))),
        )
    )
    return Put(object=wanted, base=node.version)


def some_network(rng: Random, snapshot: Snapshot) -> Change:
    network = snapshot.networks[rng.choice(("net1", "net2"))]
    attachments = rng.choice(
        (
            (),
            tuple(
                NetworkAttachment(id=f"attachment-{one}", node_id=one, address=f"10.0.1.9{one[1:]}")
                for one in NODES
            ),
        )
    )
    return Put(
        object=replace(
            network, spec=replace(network.spec, internal=rng.random() < 0.5), attachments=attachments
        ),
        base=network.version,
    )


def applied(snapshot: Snapshot, *changes: Change) -> Snapshot:
    return apply_change_set(snapshot, snapshot.version + 1, ChangeSet(at=1, changes=changes))[0]


BEGIN = applied(
    EMPTY_SNAPSHOT,
    Put(object=new_cluster()),
    Put(object=Secret(id="u", spec=SecretSpec(name="users", data=b"a:b"))),
    *(
        Put(object=Node(id=one, number=number, data_path_addr=one))
        for number, one in enumerate(NODES, start=1)
    ),
    *(
        Put(object=Network(id=f"net{one}", spec=NetworkSpec(name=f"net{one}"), subnet=f"10.0.{one}.0/24"))
        for one in (1, 2)
    ),
)

# With fewer tasks, the whole endpoint is sent whenever one of them has changed.
BEGIN = applied(
    BEGIN,
    *(
        Put(
            object=Service(
                id=f"s{one}",
                spec=ServiceSpec(name=f"s{one}"),
                endpoint=Endpoint(virtual_ips=(VirtualIP(network_id=f"net{one}", addr=f"10.0.{one}.9/24"),)),
            )
        )
        for one in (1, 2)
    ),
    *(
        Put(
            object=Task(
                id=f"begun-{one}-{slot}",
                service_id=f"s{one}",
                slot=slot,
                node_id=NODES[slot % 2],
                status=TaskStatus(state=TaskState.RUNNING),
                attachments=(Attachment(network_id=f"net{one}", address=f"10.0.{one}.{100 + slot}/24"),),
            )
        )
        for one in (1, 2)
        for slot in range(12)
    ),
)


# -- any history of a session --------------------------------------------------------------------------------
CONTEXT = {"managers": (), "roots": "", "settled_version": 0}


class Host:
    """A node that makes of its messages what a real one does, and whose sessions break at any time."""

    def __init__(self, node_id: str, sessions: SessionRegistry, level: int) -> None:
        self.node_id, self.sessions, self.level = node_id, sessions, level
        self.session: NodeSession | None = None
        self.coming: list[ToNode] = []
        self.assigned, self.plane, self.answers = AssignmentSet(), EndpointView(), WebProxyConfig()
        self.in_kernel = EndpointView()

    def connect(self) -> None:
        hello = Hello(
            description=NodeDescription(feature_level=self.level),
            assignment_version=self.assigned.version,
            endpoint_version=self.plane.version,
        )
        self.session = NodeSession("session", self.node_id, hello)
        self.coming.clear()
        self.sessions.open(self.session)

    def lose_connection(self) -> None:
        if self.session is not None:
            self.sessions.close(self.session)
        self.session = None

    def be_sent(self) -> None:
        if self.session is not None:
            context = SessionContext(cache=self.sessions.cache, **CONTEXT)
            self.coming += self.sessions.take_messages(self.session, context, Role.WORKER)

    def receive(self) -> None:
        for message in self.coming:
            if isinstance(message, Assignments):
                self.assigned = assigned_after(self.assigned, message)
            elif isinstance(message, Endpoints):
                self.plane = apply_endpoint_update(self.plane, message.update)
                self.answers = WebProxyConfig() if message.update.complete else self.answers
                self.answers = self.answers.apply_update(
                    message.update.web or WebProxyConfig(enabled=self.answers.enabled)
                )
        self.coming.clear()

    def acknowledge(self) -> None:
        if self.session is not None and self.plane.version:
            self.session.record_endpoints_applied(self.plane.version)
            self.in_kernel = self.plane

    def check_plane(self, snapshot: Snapshot) -> None:
        expected, update = build_full_update(EndpointCache(snapshot), self.node_id)
        assert plain(self.plane.services) == plain(expected.services)
        assert self.plane.networks == expected.networks
        assert self.plane.peers == {peer.node_id: peer for peer in expected.peers}
        assert self.plane.ingress_subnet == update.ingress_subnet
        assert self.answers == (expected.web or WebProxyConfig())

    def check_assignments(self, snapshot: Snapshot) -> None:
        sent, message = assign.build_full_assignments(snapshot, self.node_id, version=snapshot.version)
        assert orders(self.assigned.tasks) == orders(sent.tasks)
        assert self.assigned.secrets.keys() == {secret.id for secret in message.secrets}


def orders(tasks: Mapping[str, AssignedTask]) -> dict[str, object]:
    """Return what a node does by each task. The last tasks of a removed service keep its other settings."""
    return {task_id: (task.desired_state, task.attachments, task.spec) for task_id, task in tasks.items()}


def check_settled(snapshot: Snapshot, hosts: list[Host]) -> None:
    """Check that the kernels of all ready nodes have everything that tasks may wait for."""
    for host in hosts:
        if snapshot.nodes[host.node_id].status.state is not NodeState.READY:
            continue
        kernel, (expected, _) = host.in_kernel, build_full_update(EndpointCache(snapshot), host.node_id)
        assert without_tasks(kernel.services) == without_tasks(expected.services)
        assert kernel.networks == expected.networks
        assert kernel.peers == {peer.node_id: peer for peer in expected.peers}
        for service_id, endpoint in expected.services.items():
            stopping = {backend.task_id for backend in endpoint.backends if not backend.ready}
            used = {backend.task_id for backend in kernel.services[service_id].backends if backend.ready}
            assert not stopping & used


def without_tasks(services: Mapping[str, ServiceEndpoint]) -> dict[str, ServiceEndpoint]:
    return {one: replace(endpoint, version=0, backends=()) for one, endpoint in services.items()}


def plain(services: Mapping[str, ServiceEndpoint]) -> dict[str, ServiceEndpoint]:
    return {one: replace(endpoint, version=0) for one, endpoint in services.items()}


@pytest.mark.parametrize("seed", seeds(60, quick=20))
def test_nodes_converge_to_the_full_state_despite_disconnects(seed: int) -> None:
    rng, snapshot = Random(seed), BEGIN
    sessions = SessionRegistry(snapshot)
    hosts = [Host("n1", sessions, FEATURE_LEVEL), Host("n2", sessions, MIN_FEATURE_LEVEL)]
    for _ in range(150):
        host = rng.choice(hosts)
        happens = rng.randrange(20)
        if happens < 7:
            snapshot = applied(snapshot, some_change(rng, snapshot))
        elif happens < 11:
            sessions.advance(snapshot)
            if sessions.compute_settled_version() == snapshot.version:
                check_settled(snapshot, hosts)
        elif happens < 14:
            host.be_sent()
        elif happens < 19:
            host.receive()
            host.acknowledge()
        else:
            host.lose_connection()
        if host.session is None and rng.random() < 0.3:
            host.connect()

    sessions.advance(snapshot)
    for host in hosts:
        if host.session is None:
            host.connect()
        host.be_sent()
        host.receive()
        host.check_plane(snapshot)
        host.check_assignments(snapshot)


@pytest.mark.parametrize(
    ("status", "everywhere"),
    [(NodeStatus(state=NodeState.DOWN), False), (NodeStatus(state=NodeState.READY, addr="10.0.0.1"), True)],
)
def test_node_state_change_affects_one_session_and_address_change_affects_all(
    status: NodeStatus, *, everywhere: bool
) -> None:
    before = applied(
        BEGIN, Put(object=replace(BEGIN.nodes["n1"], data_path_addr=""), base=BEGIN.nodes["n1"].version)
    )
    snapshot = applied(
        before, Put(object=replace(before.nodes["n1"], status=status), base=before.nodes["n1"].version)
    )
    changes = snapshot.changes_since(before)
    assert changes is not None
    what = find_affected_objects(before, snapshot, changes)
    assert (what.nodes, what.all_nodes) == (frozenset({"n1"}), everywhere)


def test_change_to_an_unassigned_task_affects_no_session() -> None:
    before = applied(BEGIN, some_service(Random(1), BEGIN))
    [service] = before.services.values()
    before = applied(
        before,
        Put(object=Task(id="t", service_id=service.id, template_version=service.template_version, slot=1)),
    )
    snapshot = applied(before, TaskChange(id="t", status=TaskStatus(state=TaskState.PENDING)))
    changes = snapshot.changes_since(before)
    assert changes is not None
    what = find_affected_objects(before, snapshot, changes)
    assert (what.tasks, what.dependencies, what.all_nodes, what.removed_nodes) == (
        {},
        frozenset(),
        False,
        frozenset(),
    )
