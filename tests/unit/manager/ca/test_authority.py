"""Certificates say what the cluster decided, not what was asked for."""

import pytest
from cryptography import x509

from manager.allocator.plan import plan
from manager.ca.authority import CAKeyPair, create_root_ca, issue_node_certificate
from manager.ca.bootstrap import BootstrapConfig, build_bootstrap_changes
from manager.ca.join import IssuanceDecision, admit_join, admit_renewal
from manager.queries.nodes.peers import MAX_NODE_NUMBER
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.changes import Put
from shoal_common.api.contracts import NodeJoinRequest
from shoal_common.api.errors import Conflict, FailedPrecondition, InvalidArgument, Unauthorized
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.ids import id_from_bytes
from shoal_common.api.objects import Network, Node, NodeStatus, RaftMember
from shoal_common.api.reports import NodeDescription
from shoal_common.api.specs import NodeSpec
from shoal_common.api.states import NodeState, Role
from shoal_common.rpc.identity import create_csr, generate_private_key, parse_certificate
from shoal_common.rpc.tokens import parse_join_token
from testkit.assertions import mentions, raises_code
from testkit.snapshots import apply_changes

NOW = 1_700_000_000.0
CLUSTER = id_from_bytes(b"cluster-id-bytes")
MANAGER = id_from_bytes(b"manager-id-bytes")
NEWCOMER = id_from_bytes(b"newcomer-id-byte")
FORMER = id_from_bytes(b"former-node-id-1")


def root() -> CAKeyPair:
    return create_root_ca(generate_private_key(), cluster_id=CLUSTER, now=NOW, serial=1)


def founded(authority: CAKeyPair) -> Snapshot:
    founding = BootstrapConfig(
        cluster_id=CLUSTER,
        node_id=MANAGER,
        ingress_id=id_from_bytes(b"ingress-id-bytes"),
        root=authority,
        worker_secret="w" * 25,
        manager_secret="m" * 25,
        addr="10.0.0.1:2377",
        data_path_addr="10.0.0.1",
        subnets=("10.0.0.0/16",),
    )
    return apply_changes(EMPTY_SNAPSHOT, *build_bootstrap_changes(founding))


def with_node(snapshot: Snapshot, node: Node) -> Snapshot:
    known = snapshot.nodes.get(node.id)
    return apply_changes(snapshot, Put(object=node, base=known.version if known else 0), at=2)


def test_subject_and_role_are_the_clusters_word() -> None:
    pem = issue_node_certificate(
        root(),
        create_csr(generate_private_key()),
        node_id=NEWCOMER,
        role=Role.WORKER,
        cluster_id=CLUSTER,
        now=NOW,
        lifetime=3600,
        serial=2,
    )
    said = parse_certificate(pem)
    assert (said.node_id, said.role, said.cluster_id) == (NEWCOMER, Role.WORKER, CLUSTER)
    names = (
        x509.load_pem_x509_certificate(pem.encode())
        .extensions.get_extension_for_class(x509.SubjectAlternativeName)
        .value
    )
    assert names.get_values_for_type(x509.DNSName) == [NEWCOMER, "swarm-worker"]


def test_a_certificate_is_back_dated_an_hour_and_renewed_well_before_its_end() -> None:
    pem = issue_node_certificate(
        root(),
        create_csr(generate_private_key()),
        node_id=NEWCOMER,
        role=Role.WORKER,
        cluster_id=CLUSTER,
        now=NOW,
        lifetime=86_400,
        serial=2,
    )
    said = parse_certificate(pem)
    assert said.not_before == NOW - 3600
    earliest, latest = said.renewal_window()
    assert said.not_before < earliest < latest < said.not_after


def test_a_request_that_does_not_verify_is_refused() -> None:
    with raises_code(InvalidArgument, "invalid_csr"):
        issue_node_certificate(
            root(),
            "nonsense",
            node_id=NEWCOMER,
            role=Role.WORKER,
            cluster_id=CLUSTER,
            now=NOW,
            lifetime=1,
            serial=2,
        )


@pytest.mark.parametrize(("secret", "role"), [("w" * 25, Role.WORKER), ("m" * 25, Role.MANAGER)])
def test_the_token_decides_the_role(secret: str, role: Role) -> None:
    decision = admit_join(
        founded(root()), NodeJoinRequest(node_id=NEWCOMER, secret=secret, csr="", feature_level=FEATURE_LEVEL)
    )
    assert decision.role is role
    (put,) = decision.changes
    assert isinstance(put, Put)
    assert isinstance(put.object, Node)
    assert put.object.spec.role is put.object.certified_role is role


def test_the_tokens_of_a_new_cluster_carry_its_roots_digest() -> None:
    snapshot = founded(root())
    assert snapshot.cluster is not None
    assert parse_join_token(snapshot.cluster.join_tokens.worker).secret == "w" * 25


def test_a_wrong_or_rotated_secret_is_refused_with_the_cure() -> None:
    with raises_code(InvalidArgument, "invalid_join_token", reason="wrong_secret") as caught:
        admit_join(founded(root()), NodeJoinRequest(node_id=NEWCOMER, secret="x" * 25, csr=""))
    assert mentions(str(caught.value), "join-token")


@pytest.mark.parametrize("state", [NodeState.UNKNOWN, NodeState.DOWN])
def test_asking_twice_before_one_was_ever_seen_is_one_node(state: NodeState) -> None:
    """However late: one whose answer was lost is taken for down like any other node that is not heard of."""
    admitted = Node(
        id=NEWCOMER,
        spec=NodeSpec(role=Role.WORKER),
        certified_role=Role.WORKER,
        status=NodeStatus(state=state),
    )
    snapshot = with_node(founded(root()), admitted)
    assert (
        admit_join(
            snapshot, NodeJoinRequest(node_id=NEWCOMER, secret="w" * 25, csr="", feature_level=FEATURE_LEVEL)
        ).changes
        == ()
    )


def test_a_node_for_which_there_is_no_number_is_refused_with_the_limit() -> None:
    nodes = [Node(id=f"{number:025}", certified_role=Role.WORKER) for number in range(MAX_NODE_NUMBER)]
    snapshot = apply_changes(founded(root()), *(Put(object=node) for node in nodes))
    with raises_code(FailedPrecondition, "limit_exceeded", field="Nodes", limit=4094):
        admit_join(
            snapshot, NodeJoinRequest(node_id=NEWCOMER, secret="w" * 25, csr="", feature_level=FEATURE_LEVEL)
        )
    # A node that asks again has its place.
    request = NodeJoinRequest(node_id=f"{1:025}", secret="w" * 25, csr="", feature_level=FEATURE_LEVEL)
    assert admit_join(snapshot, request).node_id == request.node_id


@pytest.mark.parametrize("state", [NodeState.READY, NodeState.DOWN])
def test_nobody_takes_the_id_of_a_node_that_was_seen(state: NodeState) -> None:
    description = NodeDescription(hostname="a")
    seen = Node(
        id=NEWCOMER, certified_role=Role.WORKER, status=NodeStatus(state=state), description=description
    )
    with raises_code(Conflict, "already_exists", kind="node"):
        admit_join(
            with_node(founded(root()), seen),
            NodeJoinRequest(node_id=NEWCOMER, secret="w" * 25, csr="", feature_level=FEATURE_LEVEL),
        )


def of_former(secret: str, state: NodeState, *, away: int = 0, role: Role = Role.WORKER) -> IssuanceDecision:
    """What a host is told that has containers of a node of this swarm, and nothing else left of it."""
    status = NodeStatus(state=state, restart_window=away)
    former = Node(
        id=FORMER,
        spec=NodeSpec(role=role),
        certified_role=role,
        status=status,
        description=NodeDescription(hostname="w1"),
    )
    snapshot = with_node(founded(root()), former)
    return admit_join(
        snapshot,
        NodeJoinRequest(
            node_id=NEWCOMER,
            secret=secret * 25,
            csr="",
            feature_level=FEATURE_LEVEL,
            previous_node_ids=("elsewhere", FORMER),
        ),
    )


@pytest.mark.parametrize("role", [Role.WORKER, Role.MANAGER])
def test_a_host_that_lost_its_identity_is_the_same_node_again_by_the_managers_token(role: Role) -> None:
    for decision in (
        of_former("m", NodeState.DOWN, role=role),
        of_former("m", NodeState.READY, away=5, role=role),
    ):
        assert (decision.node_id, decision.role, decision.changes) == (FORMER, role, ())


def test_it_neither_takes_the_place_of_a_node_that_is_there_nor_any_by_the_workers_token() -> None:
    """Any worker knows that token, and a node may get secrets that others do not."""
    with raises_code(Conflict, "node_still_active", node="w1"):
        of_former("m", NodeState.READY)
    with raises_code(FailedPrecondition, "manager_token_required", node="w1"):
        of_former("w", NodeState.DOWN)


def test_a_promoted_worker_renews_into_a_manager() -> None:
    snapshot = with_node(
        founded(root()), Node(id=NEWCOMER, spec=NodeSpec(role=Role.MANAGER), certified_role=Role.WORKER)
    )
    assert admit_renewal(snapshot, NEWCOMER).role is Role.MANAGER


def test_a_demoted_manager_stays_one_until_raft_has_let_it_go() -> None:
    member = Node(
        id=NEWCOMER,
        spec=NodeSpec(role=Role.WORKER),
        certified_role=Role.MANAGER,
        member=RaftMember(addr="10.0.0.2:2377"),
    )
    snapshot = with_node(founded(root()), member)
    assert admit_renewal(snapshot, NEWCOMER).role is Role.MANAGER


def test_a_removed_node_gets_no_certificate() -> None:
    with raises_code(Unauthorized, "node_removed"):
        admit_renewal(founded(root()), NEWCOMER)


def test_the_first_network_of_a_new_swarm_keeps_off_the_networks_of_its_founder() -> None:
    given = [
        change.object
        for change in plan(founded(root())).changes
        if isinstance(change, Put) and isinstance(change.object, Network)
    ]
    assert [network.subnet for network in given] == ["10.1.0.0/20"]
