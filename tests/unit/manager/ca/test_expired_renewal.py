"""An expired certificate gets its owner the next one, and is of no use to others: docs/design/membership.md#node-identity,
"Expired certificates".
"""

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from manager.ca.authority import CAKeyPair, create_root_ca, issue_node_certificate
from manager.ca.service import CertificateService
from manager.store.proposer import Proposer
from manager.store.snapshot import Snapshot
from shoal_common.aio.clock import ManualClock
from shoal_common.api.access.root_ca import JoinTokens, RootCA
from shoal_common.api.changes import Change
from shoal_common.api.contracts import IssuedCertificate
from shoal_common.api.errors import (
    Conflict,
    FailedPrecondition,
    InvalidArgument,
    NodeRemoved,
    ShoalError,
    Unauthorized,
)
from shoal_common.api.ids import id_from_bytes
from shoal_common.api.objects import Node, NodeStatus, RaftMember
from shoal_common.api.operations.recoveries import Recovery
from shoal_common.api.specs import SECOND, NodeSpec
from shoal_common.api.states import NodeState, Role
from shoal_common.rpc.expired_renewal import ExpiredRenewalRequest, sign_renewal_request
from shoal_common.rpc.identity import (
    Identity,
    create_csr,
    find_matching_key,
    generate_private_key,
    parse_certificate,
)
from testkit.assertions import mentions, raises_code
from testkit.snapshots import apply_changes, new_cluster, snapshot_with

CLUSTER, WORKER, MANAGER, HERE, REMOVED = (id_from_bytes(bytes([number]) * 16) for number in range(1, 6))
THEN = 1_700_000_000.0
DAY = 86400.0
YEAR = 365 * DAY


class Refusing(Proposer):
    """Nothing here changes the store."""

    async def propose(self, changes: object) -> int:
        raise AssertionError(changes)


@pytest.fixture(scope="module")
def root() -> CAKeyPair:
    return create_root_ca(generate_private_key(), cluster_id=CLUSTER, now=THEN, serial=1)


def state(root: CAKeyPair) -> Snapshot:
    down = NodeStatus(state=NodeState.DOWN)
    objects = (
        new_cluster(id=CLUSTER, root_ca=RootCA(cert=root.certificate, key=root.key.encode())),
        Node(id=WORKER, status=down, certified_role=Role.WORKER),
        Node(
            id=MANAGER,
            spec=NodeSpec(role=Role.MANAGER),
            status=down,
            certified_role=Role.MANAGER,
            member=RaftMember(addr="a:1"),
        ),
        Node(id=HERE, status=NodeStatus(state=NodeState.READY), certified_role=Role.WORKER),
    )
    return snapshot_with(*objects)


def service(root: CAKeyPair, *, now: float = THEN + YEAR) -> CertificateService:
    known, clock = state(root), ManualClock(wall=int(now) * SECOND)
    return CertificateService(
        snapshot=lambda: known, proposer=Refusing(), clock=clock, generate_serial=lambda: 7
    )


def expired(
    root: CAKeyPair, node_id: str, *, role: Role = Role.WORKER, cluster_id: str = CLUSTER
) -> Identity:
    """What a node has that was switched off a year ago."""
    key = generate_private_key()
    certificate = issue_node_certificate(
        root,
        create_csr(key),
        node_id=node_id,
        role=role,
        cluster_id=cluster_id,
        now=THEN,
        lifetime=90 * DAY,
        serial=2,
    )
    return Identity(key=key, certificate=certificate, roots=root.certificate)


async def test_who_was_away_for_a_year_gets_a_certificate_for_its_new_key(root: CAKeyPair) -> None:
    for node_id, role in ((WORKER, Role.WORKER), (MANAGER, Role.MANAGER)):
        key = generate_private_key()
        issued = await service(root).renew_expired(
            sign_renewal_request(expired(root, node_id, role=role), create_csr(key))
        )
        said = parse_certificate(issued.certificate)
        assert (said.node_id, said.role) == (node_id, role)
        assert said.not_before < THEN + YEAR < said.not_after
        assert find_matching_key(issued.certificate, key) == key


async def test_the_role_is_the_stores_word_not_the_old_certificates(root: CAKeyPair) -> None:
    """A manager that was demoted while it was away, and who has a copy of its old disk, is a worker."""
    issued = await service(root).renew_expired(
        sign_renewal_request(expired(root, WORKER, role=Role.MANAGER), create_csr(generate_private_key()))
    )
    assert parse_certificate(issued.certificate).role is Role.WORKER


async def refusal(root: CAKeyPair, request: ExpiredRenewalRequest) -> ShoalError:
    with pytest.raises(ShoalError) as refused:
        await service(root).renew_expired(request)
    return refused.value


async def test_nobody_else_gets_anything(root: CAKeyPair) -> None:
    csr, owner = create_csr(generate_private_key()), expired(root, WORKER)
    stranger = create_root_ca(generate_private_key(), cluster_id=CLUSTER, now=THEN, serial=1)
    good = sign_renewal_request(owner, csr)
    assert isinstance(await refusal(root, sign_renewal_request(expired(root, REMOVED), csr)), NodeRemoved)
    assert isinstance(await refusal(root, sign_renewal_request(expired(root, HERE), csr)), Conflict), (
        "its owner has a newer one"
    )
    for forged in (
        sign_renewal_request(expired(stranger, WORKER), csr),
        sign_renewal_request(expired(root, WORKER, cluster_id=REMOVED), csr),
        sign_renewal_request(replace(owner, key=generate_private_key()), csr),
        replace(good, csr=create_csr(generate_private_key())),
        replace(good, certificate=expired(root, MANAGER, role=Role.MANAGER).certificate),
    ):
        assert type(await refusal(root, forged)) is Unauthorized


async def test_a_recovered_swarm_takes_back_a_node_that_it_lacks_for_a_join_token(root: CAKeyPair) -> None:
    """It is newer than the data that the swarm went on from.

    As the node that it was, it keeps its containers.
    """
    tokens = JoinTokens(worker="SWMTKN-1-a-b")
    cluster = new_cluster(
        id=CLUSTER, root_ca=RootCA(cert=root.certificate, key=root.key.encode()), join_tokens=tokens
    )
    shown = sign_renewal_request(
        expired(root, REMOVED, role=Role.MANAGER), create_csr(generate_private_key())
    )

    class Taking(Proposer):
        now = snapshot_with(cluster)

        async def propose(self, changes: Sequence[Change]) -> int:
            self.now = apply_changes(self.now, *changes)
            return 1

    store = Taking()
    signing = CertificateService(
        snapshot=lambda: store.now,
        proposer=store,
        clock=ManualClock(wall=int(THEN + YEAR) * SECOND),
        generate_serial=lambda: 7,
    )
    with pytest.raises(NodeRemoved):
        await signing.renew_expired(replace(shown, secret="b"))
    store.now = snapshot_with(replace(cluster, recoveries=(Recovery(at=5, index=1, node_id=HERE),)))
    with pytest.raises(NodeRemoved) as lacking:
        await signing.renew_expired(shown)
    assert lacking.value.recovery == 5
    with raises_code(InvalidArgument, "invalid_join_token", reason="wrong_secret"):
        await signing.renew_expired(replace(shown, secret="c"))
    said = parse_certificate((await signing.renew_expired(replace(shown, secret="b"))).certificate)
    assert (said.node_id, said.role, [*store.now.nodes]) == (REMOVED, Role.WORKER, [REMOVED])


async def test_a_manager_issues_to_itself_what_its_own_state_says(root: CAKeyPair) -> None:
    issued: IssuedCertificate = await service(root).renew_locally(MANAGER, create_csr(generate_private_key()))
    assert (parse_certificate(issued.certificate).role, issued.roots) == (Role.MANAGER, root.certificate)
    with raises_code(FailedPrecondition, "not_a_manager"):
        await service(root).renew_locally(WORKER, create_csr(generate_private_key()))
    with pytest.raises(NodeRemoved):
        await service(root).renew_locally(REMOVED, create_csr(generate_private_key()))


async def test_a_clock_from_before_the_swarm_is_named(root: CAKeyPair) -> None:
    with raises_code(FailedPrecondition, "clock_skew") as caught:
        await service(root, now=THEN - YEAR).renew_locally(MANAGER, create_csr(generate_private_key()))
    assert mentions(str(caught.value), "2023-11-14", "2022-11-14")
