"""Joins, settings and deployments never add plaintext between nodes that the user has not chosen."""

import pytest
from msgspec.structs import replace

from manager.ca.join import admit_join
from manager.controlapi.cluster.clusters import update
from manager.controlapi.services import services
from manager.store.snapshot import Snapshot
from shoal_common.api.access.root_ca import JoinTokens
from shoal_common.api.cluster_spec import TRAEFIK_LABELS, ClusterSpec
from shoal_common.api.commands import CreateService, UpdateCluster, UpdateService
from shoal_common.api.contracts import NodeJoinRequest
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.ingress.web import Web, WebRoute, WebSite
from shoal_common.api.network.wireguard import WIREGUARD_LABEL, WireGuardPhase
from shoal_common.api.objects import Endpoint, Network, Node, NodeStatus, Service
from shoal_common.api.reports import NodeDescription
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import ContainerSpec, NetworkAttachmentConfig, NetworkSpec, ServiceSpec, TaskSpec
from shoal_common.api.states import NodeState
from shoal_common.rpc.tokens import JoinToken
from testkit.assertions import raises_code
from testkit.snapshots import apply_changes, new_cluster, snapshot_with
from tests.remedies.admission import status

PRIVATE, PUBLIC = "192.168.0.1", "203.0.113.1"
MESH = {"choice": "true", "wireguard": "10.9.0.0/20"}
TOKENS = JoinTokens(worker=str(JoinToken("d" * 50, "w" * 25)), manager=str(JoinToken("d" * 50, "m" * 25)))
NETWORKS = (
    Network(id="safe-id", spec=NetworkSpec(name="safe", driver="overlay", options={"encrypted": ""})),
    Network(id="open-id", spec=NetworkSpec(name="open", driver="overlay")),
    Network(id="ingress-id", spec=NetworkSpec(name="ingress", driver="overlay", ingress=True)),
)
SHOP = WebRoute(host="shop.test", port=80)
ROUTER = {
    "traefik.enable": "true",
    "traefik.http.routers.shop.rule": "Host(`shop.test`)",
    "traefik.http.services.shop.loadbalancer.server.port": "80",
}


def build_cluster(*addresses: str, choice: str = "", site: Service | None = None, **fields) -> Snapshot:
    spec = ClusterSpec(labels={TRAEFIK_LABELS: "true", **({WIREGUARD_LABEL: choice} if choice else {})})
    nodes = (
        Node(
            id=f"node{number}",
            number=number,
            description=NodeDescription(hostname=f"n{number}", feature_level=FEATURE_LEVEL),
            status=NodeStatus(state=NodeState.READY, addr=address),
            data_path_addr=address,
        )
        for number, address in enumerate(addresses, 1)
    )
    cluster = new_cluster(spec=spec, join_tokens=TOKENS, **fields)
    return snapshot_with(cluster, *nodes, *NETWORKS, *(() if site is None else (site,)))


def join(snapshot: Snapshot, addr: str, **fields) -> None:
    request = NodeJoinRequest(
        node_id="j" * 25, secret="m" * 25, csr="", addr=addr, feature_level=FEATURE_LEVEL
    )
    admit_join(snapshot, replace(request, **fields))


def set_labels(snapshot: Snapshot, labels: dict[str, str]) -> Snapshot:
    command = UpdateCluster(request_id="r", version=snapshot.version, spec=ClusterSpec(labels=labels))
    return apply_changes(snapshot, *update(snapshot, command).changes)


def build_site(*routes: WebRoute, networks=("safe-id",), labels=None) -> Service:
    attachments = tuple(NetworkAttachmentConfig(target=network) for network in networks)
    task = TaskSpec(container_spec=ContainerSpec(image="localhost/shop"), networks=attachments)
    return Service(
        id="shop-id",
        spec=ServiceSpec(name="shop", labels=labels or {}, task_template=task),
        extensions=Extensions(web=Web(routes=routes) if routes else None),
        endpoint=Endpoint(web=WebSite(routes=routes)),
    )


def deploy(snapshot: Snapshot, site: Service) -> None:
    fields = {"id": site.id, "spec": site.spec, "extensions": site.extensions}
    if site.id in snapshot.services:
        services.update(snapshot, UpdateService(request_id="r", version=snapshot.version, **fields))
    else:
        services.create(snapshot, CreateService(**fields))


def list_codes(snapshot: Snapshot) -> tuple[set[str], set[str]]:
    """Return the codes of the problems and of the notes about encryption."""
    report = status(snapshot, at=1)
    problems, notes = (
        {item.code for item in items if "unencrypted" in item.code}
        for items in (report.problems, report.notes)
    )
    return problems, notes


@pytest.mark.parametrize(
    ("member", "addr", "fields"),
    [
        (PRIVATE, PUBLIC, {}),
        (PRIVATE, "192.168.0.2", {"data_path_addr": PUBLIC}),
        (PUBLIC, "192.168.0.2", {}),
        (PRIVATE, PUBLIC, {"previous_node_ids": ("node1",)}),
    ],
    ids=["public host", "public data path", "public cluster", "former node at a new address"],
)
def test_a_join_with_a_public_address_needs_a_decision(member, addr, fields):
    with raises_code(FailedPrecondition, "wireguard_required", address=PUBLIC):
        join(build_cluster(member), addr, **fields)
    if "previous_node_ids" not in fields:
        join(build_cluster(member, choice="false"), addr, **fields)


def test_a_private_data_path_needs_no_decision():
    join(build_cluster(PRIVATE), PUBLIC, data_path_addr="192.168.0.2")


@pytest.mark.parametrize("fields", [MESH, {"choice": "false"}])
def test_an_update_without_the_label_keeps_the_decision(fields):
    before = build_cluster(PUBLIC, **fields)
    after = set_labels(before, {"team": "web"})
    assert after.settings[WIREGUARD_LABEL] == fields["choice"]
    assert after.cluster.wireguard_phase is WireGuardPhase.COMPLETE


def test_a_new_mesh_gets_swarms_port():
    snapshot = set_labels(build_cluster(PUBLIC), {WIREGUARD_LABEL: "true"})
    assert snapshot.cluster.wireguard_port == 7946


def test_public_traffic_is_a_problem_until_it_is_accepted_or_encrypted():
    code = {"traffic_unencrypted"}
    assert list_codes(build_cluster(PUBLIC, PRIVATE)) == (code, set())
    assert (
        list_codes(build_cluster(PUBLIC, PRIVATE, **MESH, wireguard_phase=WireGuardPhase.DEVICES))[0] == code
    )
    assert list_codes(build_cluster(PUBLIC, PRIVATE, choice="false")) == (set(), code)
    for quiet in (
        build_cluster(PUBLIC),
        build_cluster(PRIVATE, PRIVATE),
        build_cluster(PUBLIC, PRIVATE, **MESH),
    ):
        assert list_codes(quiet) == (set(), set())


@pytest.mark.parametrize(
    "site",
    [
        build_site(SHOP),
        build_site(SHOP, networks=("open-id", "safe-id")),
        build_site(labels=ROUTER),
        build_site(labels={**ROUTER, "traefik.swarm.network": "safe"}, networks=("open-id", "safe-id")),
    ],
)
def test_a_hostname_on_an_encrypted_network_needs_a_working_mesh_or_a_single_node(site):
    for fields in ({}, {"choice": "false"}, {**MESH, "wireguard_phase": WireGuardPhase.DEVICES}):
        with raises_code(FailedPrecondition, "wireguard_required", service="shop", network="safe"):
            deploy(build_cluster(PRIVATE, PRIVATE, **fields), site)
    deploy(build_cluster(PRIVATE, PRIVATE, **MESH), site)
    deploy(build_cluster(PRIVATE), site)


@pytest.mark.parametrize(
    "site",
    [
        build_site(),
        build_site(SHOP, networks=("open-id",)),
        build_site(replace(SHOP, protocol="https")),
        build_site(labels={**ROUTER, "traefik.docker.network": "open"}, networks=("open-id", "safe-id")),
    ],
)
def test_other_services_are_admitted_until_they_gain_such_a_hostname(site):
    deploy(build_cluster(PRIVATE, PRIVATE), site)
    with raises_code(FailedPrecondition, "wireguard_required"):
        deploy(build_cluster(PRIVATE, PRIVATE, site=site), build_site(SHOP))


def test_an_existing_site_is_reported_and_can_be_updated():
    snapshot = build_cluster(PRIVATE, PRIVATE, site=build_site(SHOP))
    assert list_codes(snapshot) == ({"proxy_traffic_unencrypted"}, set())
    deploy(snapshot, build_site(SHOP, labels={"version": "2"}))
    with raises_code(FailedPrecondition, "wireguard_required"):
        deploy(snapshot, build_site(SHOP, replace(SHOP, host="pay.test")))


def test_a_single_node_with_such_a_site_admits_no_second_one():
    snapshot = build_cluster(PRIVATE, site=build_site(SHOP))
    assert list_codes(snapshot) == (set(), set())
    with raises_code(FailedPrecondition, "wireguard_required", service="shop"):
        join(snapshot, "192.168.0.2")
